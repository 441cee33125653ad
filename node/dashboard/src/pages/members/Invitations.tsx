import { Alert, Group, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Invitation, api, unwrap } from '../../api/client'
import { getOrganizationId } from '../../api/organization'
import { CodeBlock } from '../../components/CodeBlock'
import { Dialog } from '../../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { AccessFields, AccessText, parseAccessFields } from './Access'

export function Invitations(): ReactNode {
  const [createdInvitation, setCreatedInvitation] = useState<{ email: string; link: string; mailed: boolean }>()
  const pendingInvitations = useQuery({
    queryKey: ['invitations'],
    queryFn: async () => {
      const params = { path: { organizationId: await getOrganizationId() } }
      const invitations = await unwrap(api.GET('/organizations/{organizationId}/invitations', { params }))
      return invitations.filter(({ status }) => status === 'pending')
    },
  })
  const invite = useSubmit(async ({ email = '', ...access }: Record<string, string>) => {
    const params = { path: { organizationId: await getOrganizationId() } }
    setCreatedInvitation(await unwrap(api.POST('/organizations/{organizationId}/invitations', { params, body: { email, ...parseAccessFields(access) } })))
  }, 'invitations')
  const cancel = useAction(
    ({ organizationId, id }: Invitation) =>
      api.POST('/organizations/{organizationId}/invitations/{invitationId}/cancel', { params: { path: { organizationId, invitationId: id } } }),
    'invitations',
  )
  const columns: Column<Invitation>[] = [
    { name: 'Email', render: (row) => row.email },
    { name: 'Roles', render: (row) => <AccessText access={row} /> },
    { name: 'Invited by', render: (row) => <Text>{row.invitedBy}</Text> },
    { name: 'Expires', render: (row) => <RelativeTime timestamp={row.expiresAt} /> },
    {
      name: '',
      render: (row) => (
        <Group justify="flex-end">
          <ConfirmButton label="Revoke" message={`The invitation link for ${row.email} will stop working.`} onConfirm={() => cancel.mutate(row)} />
        </Group>
      ),
    },
  ]
  return (
    <Listing
      title="Invitations"
      order={3}
      emptyMessage="No pending invitations."
      rows={pendingInvitations.data}
      error={pendingInvitations.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <Dialog label="Invite" submitLabel="Invite" onSubmit={invite}>
          <TextInput name="email" type="email" label="Email" required data-autofocus autoComplete="off" />
          <AccessFields />
        </Dialog>
      }
    >
      {createdInvitation ? (
        <Alert title={`Invitation link for ${createdInvitation.email}`} onClose={() => setCreatedInvitation(undefined)} withCloseButton closeButtonLabel="Hide the link">
          <Stack gap="xs">
            <Text>
              {createdInvitation.mailed ? 'This link was also sent by email.' : 'No email was sent, so share this link yourself.'} It will not be shown again.
            </Text>
            <CodeBlock text={createdInvitation.link} />
          </Stack>
        </Alert>
      ) : null}
    </Listing>
  )
}
