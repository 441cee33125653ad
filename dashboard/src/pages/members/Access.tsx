import { MultiSelect, NativeSelect, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import type { Member } from '../../api/client'
import { ROLES } from '../../api/queries'

type Access = Pick<Member, 'role' | 'assignedRoles'>

/** The built-in role that the API assigns by default. */
const USUAL_ROLE = '00000000-0000-0000-0000-000000000001'

/** The form fields for an access level and roles. */
export function AccessFields({ before }: { before?: Access }): ReactNode {
  const { data: roles = [] } = useQuery(ROLES)
  const [kind, setKind] = useState<string>(before?.role ?? 'member')
  const usual = roles.filter(({ id }) => id === USUAL_ROLE)
  return (
    <>
      <NativeSelect
        name="role"
        label="Access level"
        value={kind}
        onChange={(event) => setKind(event.currentTarget.value)}
        data={[
          { value: 'member', label: 'Member: limited by roles' },
          { value: 'owner', label: 'Owner: full access' },
        ]}
      />
      {kind === 'member' ? (
        <MultiSelect
          key={roles.length}
          name="assigned"
          label="Roles"
          data={roles.map(({ id, name }) => ({ value: id, label: name }))}
          defaultValue={(before?.assignedRoles ?? usual).map(({ id }) => id)}
          clearable
        />
      ) : null}
    </>
  )
}

/** Reads the access level and roles from the submitted form. */
export function chosenAccess({ role, assigned }: Record<string, string>): { role: Member['role']; assignedRoleIds: string[] } {
  return { role: role === 'owner' ? 'owner' : 'member', assignedRoleIds: assigned?.split(',') ?? [] }
}

export function AccessText({ access }: { access: Access }): ReactNode {
  const roles = access.assignedRoles.map(({ name }) => name).join(', ')
  return <Text>{access.role === 'owner' ? 'Owner' : roles || 'No roles'}</Text>
}
