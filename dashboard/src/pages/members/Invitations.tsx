import { Alert, Group, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Invitation, api, bodyOf } from '../../api/client'
import { organizationId } from '../../api/organization'
import { CodeBlock } from '../../components/CodeBlock'
import { Dialog } from '../../components/Dialog'
import { Confirm, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { AccessFields, AccessText, chosenAccess } from './Access'

export function Invitations(): ReactNode {
  const [made, setMade] = useState<{ email: string; link: string; mailed: boolean }>()
  const list = useQuery({
    queryKey: ['invitations'],
    queryFn: async () => {
      const params = { path: { organizationId: await organizationId() } }
      const all = await bodyOf(api.GET('/organizations/{organizationId}/invitations', { params }))
      return all.filter(({ status }) => status === 'pending')
    },
  })
  const invite = useSubmit(async ({ email = '', ...access }: Record<string, string>) => {
    const params = { path: { organizationId: await organizationId() } }
    setMade(await bodyOf(api.POST('/organizations/{organizationId}/invitations', { params, body: { email, ...chosenAccess(access) } })))
  }, 'invitations')
  const cancel = useAction(
    ({ organizationId, id }: Invitation) =>
      api.POST('/organizations/{organizationId}/invitations/{invitationId}/cancel', { params: { path: { organizationId, invitationId: id } } }),
    'invitations',
  )
  const columns: Column<Invitation>[] = [
    { name: 'Email', show: (row) => row.email },
    { name: 'Roles', show: (row) => <AccessText access={row} /> },
    { name: 'Invited by', show: (row) => <Text>{row.invitedBy}</Text> },
    { name: 'Expires', show: (row) => <RelativeTime at={row.expiresAt} /> },
    {
      name: '',
      show: (row) => (
        <Group justify="flex-end">
          <Confirm label="Revoke" question={`The invitation link for ${row.email} will stop working.`} onConfirm={() => cancel.mutate(row)} />
        </Group>
      ),
    },
  ]
  return (
    <Listing
      title="Invitations"
      order={3}
      empty="No pending invitations."
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <Dialog label="Invite" action="Invite" onSubmit={invite}>
          <TextInput name="email" type="email" label="Email" required data-autofocus autoComplete="off" />
          <AccessFields />
        </Dialog>
      }
    >
      {made ? (
        <Alert title={`Invitation link for ${made.email}`} onClose={() => setMade(undefined)} withCloseButton closeButtonLabel="Hide the link">
          <Stack gap="xs">
            <Text>
              {made.mailed ? 'This link was also sent by email.' : 'No email was sent, so share this link yourself.'} It will not be shown again.
            </Text>
            <CodeBlock text={made.link} />
          </Stack>
        </Alert>
      ) : null}
    </Listing>
  )
}
