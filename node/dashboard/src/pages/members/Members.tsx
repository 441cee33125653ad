import { Badge, Group, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Member, api } from '../../api/client'
import { useCurrentUser } from '../../api/identity'
import { membersQuery } from '../../api/queries'
import { Dialog } from '../../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { resetOrganization } from '../../session'
import { AccessFields, AccessText, parseAccessFields } from './Access'
import { Invitations } from './Invitations'
import { Roles } from './Roles'

export function Members(): ReactNode {
  const currentUser = useCurrentUser().data
  const members = useQuery(membersQuery)
  const updateAccess = useSubmit(
    ({ member: { organizationId, userId }, fields }: { member: Member; fields: Record<string, string> }) =>
      api.POST('/organizations/{organizationId}/users/{userId}/access', {
        params: { path: { organizationId, userId } },
        body: parseAccessFields(fields),
      }),
    'members',
  )
  const remove = useAction(
    ({ organizationId, userId }: Member) =>
      api.DELETE('/organizations/{organizationId}/users/{userId}', { params: { path: { organizationId, userId } } }),
    'members',
  )
  const leave = useAction(async ({ organizationId }: Member) => {
    await api.POST('/organizations/{organizationId}/leave', { params: { path: { organizationId } } })
    resetOrganization()
  })
  const columns: Column<Member>[] = [
    {
      name: 'Name',
      render: (row) => (
        <Group gap="xs" wrap="nowrap">
          {row.name}
          {row.userId === currentUser?.id ? <Badge variant="light">you</Badge> : null}
        </Group>
      ),
    },
    { name: 'Email', render: (row) => <Text>{row.email || '–'}</Text> },
    { name: 'Roles', render: (row) => <AccessText access={row} /> },
    { name: 'Joined', render: (row) => <RelativeTime timestamp={row.createdAt} /> },
    {
      name: '',
      render: (row) => (
        <Group gap="xs" wrap="nowrap" justify="flex-end">
          <Dialog
            label="Edit"
            title={`Edit access for ${row.name}`}
            submitLabel="Save"
            variant="default"
            size="compact-sm"
            onSubmit={(fields) => updateAccess({ member: row, fields })}
          >
            <AccessFields initialValues={row} />
          </Dialog>
          {row.userId === currentUser?.id ? (
            <ConfirmButton label="Leave" message="You will need a new invitation to rejoin." onConfirm={() => leave.mutate(row)} />
          ) : (
            <ConfirmButton label="Remove" message={`${row.name} will lose access, and their API keys will stop working.`} onConfirm={() => remove.mutate(row)} />
          )}
        </Group>
      ),
    },
  ]
  return (
    <Stack gap="xl">
      <Listing
        title="Members"
        emptyMessage="No members."
        rows={members.data}
        error={members.error}
        columns={columns}
        getRowKey={(row) => row.userId}
      />
      <Invitations />
      <Roles />
    </Stack>
  )
}
