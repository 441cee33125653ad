import { Alert, Button, Group, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Invitation, api, bodyOf } from '../api/client'
import { chooseOrganization, choosesOrganization } from '../session'
import { useAction } from '../components/feedback'

/** Shows the user's pending invitations. */
export function PendingInvitations(): ReactNode {
  const { data: waiting = [] } = useQuery({
    queryKey: ['waiting'],
    queryFn: () => bodyOf(api.GET('/organizations/invitations')),
    refetchInterval: 60_000,
  })
  return waiting.length ? (
    <Stack gap="xs" mb="md">
      {waiting.map((invitation) => (
        <One key={invitation.id} invitation={invitation} />
      ))}
    </Stack>
  ) : null
}

function One({ invitation: { id, invitedBy, organizationId, organizationName } }: { invitation: Invitation }): ReactNode {
  const params = { path: { invitationId: id } }
  const accept = useAction(async () => {
    await api.POST('/organizations/invitations/{invitationId}/accept', { params })
    if (choosesOrganization()) chooseOrganization(organizationId)
  }, 'waiting')
  const decline = useAction(() => api.POST('/organizations/invitations/{invitationId}/decline', { params }), 'waiting')
  return (
    <Alert title={`${invitedBy} invites you to ${organizationName}`}>
      <Group gap="xs">
        <Button size="compact-sm" loading={accept.isPending} onClick={() => accept.mutate()}>
          Accept
        </Button>
        <Button size="compact-sm" variant="default" loading={decline.isPending} onClick={() => decline.mutate()}>
          Decline
        </Button>
      </Group>
    </Alert>
  )
}
