import { MultiSelect, NativeSelect, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import type { Member } from '../../api/client'
import { rolesQuery } from '../../api/queries'

type Access = Pick<Member, 'role' | 'assignedRoles'>

/** The built-in role that the API assigns by default. */
const DEFAULT_ROLE_ID = '00000000-0000-0000-0000-000000000001'

/** The form fields for an access level and roles. */
export function AccessFields({ initialValues }: { initialValues?: Access }): ReactNode {
  const { data: roles = [] } = useQuery(rolesQuery)
  const [accessLevel, setAccessLevel] = useState<string>(initialValues?.role ?? 'member')
  const defaultRoles = roles.filter(({ id }) => id === DEFAULT_ROLE_ID)
  return (
    <>
      <NativeSelect
        name="role"
        label="Access level"
        value={accessLevel}
        onChange={(event) => setAccessLevel(event.currentTarget.value)}
        data={[
          { value: 'member', label: 'Member: limited by roles' },
          { value: 'owner', label: 'Owner: full access' },
        ]}
      />
      {accessLevel === 'member' ? (
        <MultiSelect
          key={roles.length}
          name="assigned"
          label="Roles"
          data={roles.map(({ id, name }) => ({ value: id, label: name }))}
          defaultValue={(initialValues?.assignedRoles ?? defaultRoles).map(({ id }) => id)}
          clearable
        />
      ) : null}
    </>
  )
}

/** Reads the access level and roles from the submitted form. */
export function parseAccessFields({ role, assigned }: Record<string, string>): { role: Member['role']; assignedRoleIds: string[] } {
  return { role: role === 'owner' ? 'owner' : 'member', assignedRoleIds: assigned?.split(',') ?? [] }
}

export function AccessText({ access }: { access: Access }): ReactNode {
  const roles = access.assignedRoles.map(({ name }) => name).join(', ')
  return <Text>{access.role === 'owner' ? 'Owner' : roles || 'No roles'}</Text>
}
