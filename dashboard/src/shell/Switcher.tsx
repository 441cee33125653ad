import { Button, Menu, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { ChevronsUpDown } from 'lucide-react'
import type { ReactNode } from 'react'

import { organizationId, organizations } from '../api/organization'
import { chooseOrganization, choosesOrganization } from '../session'

/** Shows the current organization, with a menu for users who belong to several. */
export function Switcher(): ReactNode {
  const { data } = useQuery({ queryKey: ['organizations'], queryFn: () => Promise.all([organizations(), organizationId()]) })
  const [all = [], currentId] = data ?? []
  const currentName = all.find(({ id }) => id === currentId)?.name
  const label = (
    <Text span fw={500} truncate>
      {currentName}
    </Text>
  )
  if (!choosesOrganization() || all.length < 2) return label
  return (
    <Menu>
      <Menu.Target>
        <Button variant="default" size="compact-sm" miw={0} rightSection={<ChevronsUpDown size={14} />} aria-label={`Organization: ${currentName}`}>
          {label}
        </Button>
      </Menu.Target>
      <Menu.Dropdown>
        {all.map(({ id, name }) => (
          <Menu.Item key={id} onClick={() => chooseOrganization(id)} disabled={id === currentId}>
            {name}
          </Menu.Item>
        ))}
      </Menu.Dropdown>
    </Menu>
  )
}
