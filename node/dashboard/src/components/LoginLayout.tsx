import { Center, Group, Paper, Stack, Title } from '@mantine/core'
import type { ReactNode } from 'react'

/** The layout of the login and invitation pages. */
export function LoginLayout({ children }: { children: ReactNode }): ReactNode {
  return (
    <Center mih="100dvh" p="md">
      <Paper withBorder p="xl" w="100%" maw={420} component="main">
        <Stack>
          <Group gap="xs">
            <img src="/dashboard/icon.svg" alt="" width={32} height={32} />
            <Title order={1} size="h2">
              Atoll
            </Title>
          </Group>
          {children}
        </Stack>
      </Paper>
    </Center>
  )
}
