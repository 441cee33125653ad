import { Checkbox, Group, Input, SimpleGrid, Text, TextInput } from '@mantine/core'
import type { ReactNode } from 'react'

import { type Role, api } from '../../api/client'
import { organizationId } from '../../api/organization'
import { Dialog } from '../../components/Dialog'
import { type Column, Listing } from '../../components/Listing'
import { Confirm, useAction } from '../../components/feedback'
import { useRoles } from './Access'
import { PERMISSIONS } from './permissions'

type Fields = Record<string, string>

/** Each checked box is submitted as a field named after its permission. */
function described({ name = '', description = '', ...ticked }: Fields): Pick<Role, 'name' | 'description' | 'permissions'> {
  return { name, description, permissions: Object.keys(ticked) }
}

export function Roles(): ReactNode {
  const list = useRoles()
  const create = useAction(
    async (fields: Fields) =>
      api.POST('/organizations/{organizationId}/roles', {
        params: { path: { organizationId: await organizationId() } },
        body: described(fields),
      }),
    'roles',
  )
  const change = useAction(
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
          <Text size="sm" c="dimmed">
            {row.description}
          </Text>
        </>
      ),
    },
    { name: 'Permissions', show: (row) => <Text size="sm">{row.permissions.join(', ') || 'Read-only'}</Text> },
    {
      name: '',
      show: (row) =>
        row.isGlobal ? (
          <Text size="sm" c="dimmed" ta="right">
            built in
          </Text>
        ) : (
          <Group gap="xs" wrap="nowrap" justify="flex-end">
            <Dialog
              label="Edit"
              title={`Edit role ${row.name}`}
              action="Save"
              variant="light"
              onSubmit={(fields) => change.mutateAsync({ roleId: row.id, fields })}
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
      about="A role is a set of permissions that you can assign to members."
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <Dialog label="New role" onSubmit={create.mutateAsync}>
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
      <Input.Wrapper label="Permissions" role="group" aria-label="Permissions">
        <SimpleGrid cols={{ base: 1, xs: 2 }} spacing="xs" mt={4}>
          {[...all].map((one) => (
            <Checkbox key={one} name={one} label={one} defaultChecked={before?.permissions.includes(one)} />
          ))}
        </SimpleGrid>
      </Input.Wrapper>
    </>
  )
}
