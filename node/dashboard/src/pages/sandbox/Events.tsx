import { Group, Stack, Text, Timeline } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Dot, TriangleAlert } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Sandbox, api, unwrap } from '../../api/client'
import { ErrorAlert } from '../../components/feedback'
import { Heading, Loading } from '../../components/layout'
import { RelativeTime } from '../../components/values'

const POLL_INTERVAL_MS = 3_000

/** Shows what happened to the sandbox, newest first. */
export function Events({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data, error, isPending } = useQuery({
    queryKey: ['sandbox-events', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/events', { params: { path: { sandboxIdOrName: sandbox.id } } })),
    refetchInterval: POLL_INTERVAL_MS,
  })
  const items = (data ?? []).map(({ at, kind, message, count, warning }) => (
    <Timeline.Item key={`${at} ${message}`} data-kind={kind} bullet={warning ? <TriangleAlert size={14} role="img" aria-label="Warning" /> : <Dot size={14} />}>
      <Group justify="space-between" align="start" wrap="nowrap">
        <Text c={warning ? 'red' : undefined} style={{ overflowWrap: 'anywhere' }}>
          {count > 1 ? `${message} (${count} times)` : message}
        </Text>
        <RelativeTime timestamp={at} />
      </Group>
    </Timeline.Item>
  ))
  return (
    <Stack>
      <Heading order={3} title="Events" description="Recent starts, stops, moves and failures, newest first." />
      <ErrorAlert error={error} />
      {isPending ? <Loading /> : null}
      <Timeline bulletSize={26} lineWidth={2}>
        {items.reverse()}
      </Timeline>
    </Stack>
  )
}
