// The building blocks of a page.

import { Card, Center, Group, Loader, Progress, Stack, Text, ThemeIcon, Title } from '@mantine/core'
import { Inbox, type LucideIcon } from 'lucide-react'
import type { ReactNode } from 'react'

export interface HeadingProps {
  title: string
  /** The heading level: 2 for a page, and 3 for a section. */
  order?: 2 | 3
  description?: ReactNode
  actions?: ReactNode
}

export function Heading({ title, order = 2, description, actions }: HeadingProps): ReactNode {
  return (
    <Group justify="space-between" gap="sm">
      <div>
        <Title order={order}>{title}</Title>
        {description ? (
          <Text c="dimmed" mt={2}>
            {description}
          </Text>
        ) : null}
      </div>
      {actions ? <Group gap="xs">{actions}</Group> : null}
    </Group>
  )
}

/** A card with a heading. */
export function Panel({ children, ...heading }: HeadingProps & { children: ReactNode }): ReactNode {
  return (
    <Card>
      <Stack gap="sm">
        <Heading order={3} {...heading} />
        {children}
      </Stack>
    </Card>
  )
}

export function EmptyState({ Icon = Inbox, children }: { Icon?: LucideIcon; children: ReactNode }): ReactNode {
  return (
    <Stack align="center" gap="sm" py="xl" px="md">
      <ThemeIcon variant="default" size={40} c="dimmed">
        <Icon size={20} />
      </ThemeIcon>
      <Text c="dimmed" ta="center" maw={440}>
        {children}
      </Text>
    </Stack>
  )
}

export function Loading(): ReactNode {
  return (
    <Center p="xl" role="status" aria-busy>
      <Loader mr="sm" />
      <Text c="dimmed">Loading…</Text>
    </Center>
  )
}

const NEARLY_FULL_PERCENT = 90

/** A labelled usage bar. */
export function Meter({ name, percent, label }: { name: string; percent: number; label: string }): ReactNode {
  return (
    <div>
      <Group justify="space-between" gap={4} mb={4}>
        <Text size="xs">{name}</Text>
        <Text size="xs" c="dimmed">
          {label}
        </Text>
      </Group>
      <Progress value={percent} color={percent >= NEARLY_FULL_PERCENT ? 'orange.6' : 'var(--chart)'} size="sm" aria-label={name} />
    </div>
  )
}
