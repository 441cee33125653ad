import { Alert, Button, Group, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Invitation, api, unwrap } from '../api/client'
import { canSwitchOrganization, switchOrganization } from '../session'
import { useAction } from '../components/feedback'

/** Shows the user's pending invitations. */
export function PendingInvitations(): ReactNode {
  const { data: invitations = [] } = useQuery({
    queryKey: ['waiting'],
    queryFn: () => unwrap(api.GET('/organizations/invitations')),
    refetchInterval: 60_000,
  })
  return invitations.length ? (
    <Stack gap="xs" mb="md">
      {invitations.map((invitation) => (
        <InvitationAlert key={invitation.id} invitation={invitation} />
      ))}
    </Stack>
  ) : null
}

function InvitationAlert({ invitation: { id, invitedBy, organizationId, organizationName } }: { invitation: Invitation }): ReactNode {
  const params = { path: { invitationId: id } }
  const accept = useAction(async () => {
    await api.POST('/organizations/invitations/{invitationId}/accept', { params })
    if (canSwitchOrganization()) switchOrganization(organizationId)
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
