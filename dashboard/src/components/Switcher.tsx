import { Button, Menu, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { current, organizations } from '../api/organization'
import { chooseOrganization, choosesOrganization } from '../session'

/** A menu for users who belong to several organizations. */
export function Switcher(): ReactNode {
  const { data: all = [] } = useQuery({ queryKey: ['organizations'], queryFn: organizations, enabled: choosesOrganization() })
  const here = current(all)
  return all.length > 1 ? (
    <Menu>
      <Menu.Target>
        <Button variant="default" size="compact-sm" miw={0} maw={{ base: 110, sm: 300 }} aria-label={`Organization: ${here?.name}`}>
          <Text span inherit truncate>
            {here?.name}
          </Text>
        </Button>
      </Menu.Target>
      <Menu.Dropdown>
        {all.map(({ id, name }) => (
          <Menu.Item key={id} onClick={() => chooseOrganization(id)} disabled={id === here?.id}>
            {name}
          </Menu.Item>
        ))}
      </Menu.Dropdown>
    </Menu>
  ) : null
}
