import { Button, Menu, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { ChevronsUpDown } from 'lucide-react'
import type { ReactNode } from 'react'

import { fetchOrganizations, getOrganizationId } from '../api/organization'
import { canSwitchOrganization, switchOrganization } from '../session'

/** Shows the current organization, with a menu for users who belong to several. */
export function OrganizationSwitcher(): ReactNode {
  const { data } = useQuery({ queryKey: ['organizations'], queryFn: () => Promise.all([fetchOrganizations(), getOrganizationId()]) })
  const [organizations = [], currentId] = data ?? []
  const currentName = organizations.find(({ id }) => id === currentId)?.name
  const label = (
    <Text span fw={500} truncate>
      {currentName}
    </Text>
  )
  if (!canSwitchOrganization() || organizations.length < 2) return label
  return (
    <Menu>
      <Menu.Target>
        <Button variant="default" size="compact-sm" miw={0} rightSection={<ChevronsUpDown size={14} />} aria-label={`Organization: ${currentName}`}>
          {label}
        </Button>
      </Menu.Target>
      <Menu.Dropdown>
        {organizations.map(({ id, name }) => (
          <Menu.Item key={id} onClick={() => switchOrganization(id)} disabled={id === currentId}>
            {name}
          </Menu.Item>
        ))}
      </Menu.Dropdown>
    </Menu>
  )
}
