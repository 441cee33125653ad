import { Group, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Role, api } from '../../api/client'
import { getOrganizationId } from '../../api/organization'
import { rolesQuery } from '../../api/queries'
import { Dialog, type FormValues } from '../../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { PERMISSIONS, PermissionBadges, PermissionFields } from '../../components/permissions'

/** Each checked box is submitted as a field named after its permission. */
function toRequestBody({ name = '', description = '', ...checkedPermissions }: FormValues): Pick<Role, 'name' | 'description' | 'permissions'> {
  return { name, description, permissions: Object.keys(checkedPermissions) }
}

export function Roles(): ReactNode {
  const roles = useQuery(rolesQuery)
  const create = useSubmit(
    async (fields: FormValues) =>
      api.POST('/organizations/{organizationId}/roles', {
        params: { path: { organizationId: await getOrganizationId() } },
        body: toRequestBody(fields),
      }),
    'roles',
  )
  const update = useSubmit(
    async ({ roleId, fields }: { roleId: string; fields: FormValues }) =>
      api.PUT('/organizations/{organizationId}/roles/{roleId}', {
        params: { path: { organizationId: await getOrganizationId(), roleId } },
        body: toRequestBody(fields),
      }),
    'roles',
    'members',
  )
  const remove = useAction(
    async (roleId: string) =>
      api.DELETE('/organizations/{organizationId}/roles/{roleId}', { params: { path: { organizationId: await getOrganizationId(), roleId } } }),
    'roles',
    'members',
  )
  const columns: Column<Role>[] = [
    {
      name: 'Name',
      render: (row) => (
        <>
          {row.name}
          <Text c="dimmed">
            {row.description}
          </Text>
        </>
      ),
    },
    { name: 'Permissions', render: (row) => <PermissionBadges permissions={row.permissions} /> },
    {
      name: '',
      render: (row) =>
        row.isGlobal ? (
          <Text c="dimmed" ta="right">
            built in
          </Text>
        ) : (
          <Group gap="xs" wrap="nowrap" justify="flex-end">
            <Dialog
              label="Edit"
              title={`Edit role ${row.name}`}
              submitLabel="Save"
              variant="default"
              size="compact-sm"
              onSubmit={(fields) => update({ roleId: row.id, fields })}
            >
              <RoleFields initialValues={row} />
            </Dialog>
            <ConfirmButton label="Delete" message={`Members will lose the permissions of the role ${row.name}.`} onConfirm={() => remove.mutate(row.id)} />
          </Group>
        ),
    },
  ]
  return (
    <Listing
      title="Roles"
      order={3}
      emptyMessage="A role is a set of permissions that you can assign to members."
      rows={roles.data}
      error={roles.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <Dialog label="New role" onSubmit={create}>
          <RoleFields />
        </Dialog>
      }
    />
  )
}

function RoleFields({ initialValues }: { initialValues?: Role }): ReactNode {
  const permissions = new Set([...PERMISSIONS, ...(initialValues?.permissions ?? [])])
  return (
    <>
      <TextInput name="name" label="Name" defaultValue={initialValues?.name} required data-autofocus />
      <TextInput name="description" label="Description" defaultValue={initialValues?.description} />
      <Text fw={500}>Permissions</Text>
      <PermissionFields available={[...permissions]} checked={initialValues?.permissions} />
    </>
  )
}
