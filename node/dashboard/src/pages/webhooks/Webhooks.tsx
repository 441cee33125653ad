import { Stack } from '@mantine/core'
import type { ReactNode } from 'react'

import { Endpoints } from './Endpoints'
import { Messages } from './Messages'

export function Webhooks(): ReactNode {
  return (
    <Stack gap="xl">
      <Endpoints />
      <Messages />
    </Stack>
  )
}
