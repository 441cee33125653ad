import { Center, Paper, Stack, Title } from '@mantine/core'
import type { ReactNode } from 'react'

/** The layout of the login and invitation pages. */
export function LoginLayout({ children }: { children: ReactNode }): ReactNode {
  return (
    <Center mih="100dvh" p="md">
      <Paper withBorder p="xl" w="100%" maw={420} component="main">
        <Stack>
          <Title order={1} size="h2">
            Atoll
          </Title>
          {children}
        </Stack>
      </Paper>
    </Center>
  )
}
