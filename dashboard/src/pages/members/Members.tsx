import { Badge, Group, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Member, api } from '../../api/client'
import { useUser } from '../../api/identity'
import { MEMBERS } from '../../api/queries'
import { Dialog } from '../../components/Dialog'
import { Confirm, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { leaveOrganization } from '../../session'
import { AccessFields, AccessText, chosenAccess } from './Access'
import { Invitations } from './Invitations'
import { Roles } from './Roles'

export function Members(): ReactNode {
  const me = useUser().data
  const list = useQuery(MEMBERS)
  const change = useSubmit(
    ({ member: { organizationId, userId }, fields }: { member: Member; fields: Record<string, string> }) =>
      api.POST('/organizations/{organizationId}/users/{userId}/access', {
        params: { path: { organizationId, userId } },
        body: chosenAccess(fields),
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
    leaveOrganization()
  })
  const columns: Column<Member>[] = [
    {
      name: 'Name',
      show: (row) => (
        <Group gap="xs" wrap="nowrap">
          {row.name}
          {row.userId === me?.id ? <Badge variant="light">you</Badge> : null}
        </Group>
      ),
    },
    { name: 'Email', show: (row) => <Text>{row.email || '–'}</Text> },
    { name: 'Roles', show: (row) => <AccessText access={row} /> },
    { name: 'Joined', show: (row) => <RelativeTime at={row.createdAt} /> },
    {
      name: '',
      show: (row) => (
        <Group gap="xs" wrap="nowrap" justify="flex-end">
          <Dialog
            label="Edit"
            title={`Edit access for ${row.name}`}
            action="Save"
            variant="default"
            size="compact-sm"
            onSubmit={(fields) => change({ member: row, fields })}
          >
            <AccessFields before={row} />
          </Dialog>
          {row.userId === me?.id ? (
            <Confirm label="Leave" question="You will need a new invitation to rejoin." onConfirm={() => leave.mutate(row)} />
          ) : (
            <Confirm label="Remove" question={`${row.name} will lose access, and their API keys will stop working.`} onConfirm={() => remove.mutate(row)} />
          )}
        </Group>
      ),
    },
  ]
  return (
    <Stack gap="xl">
      <Listing
        title="Members"
        empty="No members."
        rows={list.data}
        error={list.error}
        columns={columns}
        idOf={(row) => row.userId}
      />
      <Invitations />
      <Roles />
    </Stack>
  )
}
