import { Avatar, Group, Text, Title, useComputedColorScheme, useMantineColorScheme } from '@mantine/core'
import { LogOut, Moon, Sun } from 'lucide-react'
import type { ReactNode } from 'react'

import { useCurrentUser } from '../api/identity'
import { IconButton } from '../components/IconButton'
import { logOut } from '../session'
import { LinkAccountButton } from './LinkAccount'
import { OrganizationSwitcher } from './OrganizationSwitcher'

export function Header({ burger }: { burger: ReactNode }): ReactNode {
  const { setColorScheme } = useMantineColorScheme()
  const nextScheme = useComputedColorScheme('light') === 'light' ? 'dark' : 'light'
  const user = useCurrentUser().data
  return (
    <Group h="100%" px="md" gap="xs" wrap="nowrap">
      {burger}
      <img src="/dashboard/icon.svg" alt="" width={24} height={24} />
      <Title order={1} size="h3">
        Atoll
      </Title>
      <Text c="dimmed" aria-hidden>
        /
      </Text>
      <OrganizationSwitcher />
      <Group gap="xs" wrap="nowrap" ml="auto">
        {user ? (
          <>
            <Avatar name={user.name} title={user.email || user.name} size={26} color="cyan" />
            <Text visibleFrom="sm" truncate maw={240} mr="xs">
              {user.name}
            </Text>
          </>
        ) : null}
        <LinkAccountButton />
        <IconButton label={`Switch to ${nextScheme} mode`} Icon={nextScheme === 'dark' ? Moon : Sun} onClick={() => setColorScheme(nextScheme)} />
        <IconButton label="Log out" Icon={LogOut} onClick={logOut} />
      </Group>
    </Group>
  )
}
