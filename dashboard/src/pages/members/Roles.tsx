import { Group, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Role, api } from '../../api/client'
import { organizationId } from '../../api/organization'
import { ROLES } from '../../api/queries'
import { Dialog, type Fields } from '../../components/Dialog'
import { Confirm, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { PERMISSIONS, PermissionBadges, PermissionFields } from '../../components/permissions'

/** Each checked box is submitted as a field named after its permission. */
function described({ name = '', description = '', ...ticked }: Fields): Pick<Role, 'name' | 'description' | 'permissions'> {
  return { name, description, permissions: Object.keys(ticked) }
}

export function Roles(): ReactNode {
  const list = useQuery(ROLES)
  const create = useSubmit(
    async (fields: Fields) =>
      api.POST('/organizations/{organizationId}/roles', {
        params: { path: { organizationId: await organizationId() } },
        body: described(fields),
      }),
    'roles',
  )
  const change = useSubmit(
    async ({ roleId, fields }: { roleId: string; fields: Fields }) =>
      api.PUT('/organizations/{organizationId}/roles/{roleId}', {
        params: { path: { organizationId: await organizationId(), roleId } },
        body: described(fields),
      }),
    'roles',
    'members',
  )
  const remove = useAction(
    async (roleId: string) =>
      api.DELETE('/organizations/{organizationId}/roles/{roleId}', { params: { path: { organizationId: await organizationId(), roleId } } }),
    'roles',
    'members',
  )
  const columns: Column<Role>[] = [
    {
      name: 'Name',
      show: (row) => (
        <>
          {row.name}
          <Text c="dimmed">
            {row.description}
          </Text>
        </>
      ),
    },
    { name: 'Permissions', show: (row) => <PermissionBadges permissions={row.permissions} /> },
    {
      name: '',
      show: (row) =>
        row.isGlobal ? (
          <Text c="dimmed" ta="right">
            built in
          </Text>
        ) : (
          <Group gap="xs" wrap="nowrap" justify="flex-end">
            <Dialog
              label="Edit"
              title={`Edit role ${row.name}`}
              action="Save"
              variant="default"
              size="compact-sm"
              onSubmit={(fields) => change({ roleId: row.id, fields })}
            >
              <RoleFields before={row} />
            </Dialog>
            <Confirm label="Delete" question={`Members will lose the permissions of the role ${row.name}.`} onConfirm={() => remove.mutate(row.id)} />
          </Group>
        ),
    },
  ]
  return (
    <Listing
      title="Roles"
      order={3}
      empty="A role is a set of permissions that you can assign to members."
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <Dialog label="New role" onSubmit={create}>
          <RoleFields />
        </Dialog>
      }
    />
  )
}

function RoleFields({ before }: { before?: Role }): ReactNode {
  const all = new Set([...PERMISSIONS, ...(before?.permissions ?? [])])
  return (
    <>
      <TextInput name="name" label="Name" defaultValue={before?.name} required data-autofocus />
      <TextInput name="description" label="Description" defaultValue={before?.description} />
      <Text fw={500}>Permissions</Text>
      <PermissionFields available={[...all]} checked={before?.permissions} />
    </>
  )
}
