// Components that format states and times.

import { Box, Text, Tooltip } from '@mantine/core'
import { type ReactNode, useSyncExternalStore } from 'react'

import type { Sandbox } from '../api/client'

const STATE_COLORS: Record<string, string> = {
  started: 'teal',
  active: 'teal',
  connected: 'teal',
  ready: 'teal',
  delivered: 'teal',
  stopped: 'gray',
  paused: 'gray',
  archived: 'gray',
  inactive: 'gray',
  disconnected: 'gray',
  disabled: 'gray',
  exited: 'gray',
  backoff: 'orange',
  cordoned: 'orange',
  unknown: 'orange',
  error: 'red',
  build_failed: 'red',
  failed: 'red',
  down: 'red',
  'started (unresponsive)': 'red',
}

/** Shows a state with a coloured dot. States missing from `STATE_COLORS` are transitional and appear blue. */
export function StateBadge({ state, reason }: { state: string; reason?: string | null }): ReactNode {
  const badge = (
    <Text span style={{ whiteSpace: 'nowrap' }}>
      <Box component="span" display="inline-block" w={8} h={8} mr={8} bdrs="50%" bg={`${STATE_COLORS[state] ?? 'blue'}.6`} />
      {state.replaceAll('_', ' ')}
    </Text>
  )
  return reason ? (
    <Tooltip label={reason} multiline maw={420}>
      {badge}
    </Tooltip>
  ) : (
    badge
  )
}

/** Shows a sandbox's state, and whether its daemon has stopped responding. */
export function SandboxStateBadge({ sandbox }: { sandbox: Pick<Sandbox, 'state' | 'errorReason' | 'unresponsive'> }): ReactNode {
  return <StateBadge state={sandbox.unresponsive ? `${sandbox.state} (unresponsive)` : sandbox.state} reason={sandbox.errorReason} />
}

const SECONDS_PER_UNIT: [Intl.RelativeTimeFormatUnit, number][] = [
  ['year', 31_557_600],
  ['month', 2_629_800],
  ['day', 86_400],
  ['hour', 3_600],
  ['minute', 60],
  ['second', 1],
]
const relativeTimeFormat = new Intl.RelativeTimeFormat('en', { numeric: 'auto' })

export function formatRelativeTime(timestamp: string, now = Date.now()): string {
  const seconds = Math.round((new Date(timestamp).getTime() - now) / 1000)
  const [unit, unitSeconds] = SECONDS_PER_UNIT.find(([, unitSeconds]) => Math.abs(seconds) >= unitSeconds) ?? ['second', 1]
  return relativeTimeFormat.format(Math.trunc(seconds / unitSeconds), unit)
}

const TICK_MS = 5_000
const clock = new EventTarget()
let ticks = 0
setInterval(() => {
  ticks++
  clock.dispatchEvent(new Event('tick'))
}, TICK_MS)

function subscribeToClock(listener: () => void): () => void {
  clock.addEventListener('tick', listener)
  return () => clock.removeEventListener('tick', listener)
}

/** A relative time that updates itself, even in a memoized row. */
export function RelativeTime({ timestamp }: { timestamp?: string | null }): ReactNode {
  useSyncExternalStore(subscribeToClock, () => ticks)
  if (!timestamp) return <Text c="dimmed">–</Text>
  return (
    <Text component="time" dateTime={timestamp} title={new Date(timestamp).toLocaleString()} size="sm" style={{ whiteSpace: 'nowrap' }}>
      {formatRelativeTime(timestamp)}
    </Text>
  )
}
