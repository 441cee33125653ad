// Components that format states and times.

import { Box, Text, Tooltip } from '@mantine/core'
import { type ReactNode, useSyncExternalStore } from 'react'

const COLOURS: Record<string, string> = {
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
  cordoned: 'orange',
  unknown: 'orange',
  error: 'red',
  build_failed: 'red',
  failed: 'red',
  down: 'red',
}

/** States without an entry are transitional. */
export function State({ state, reason }: { state: string; reason?: string | null }): ReactNode {
  const badge = (
    <Text span style={{ whiteSpace: 'nowrap' }}>
      <Box component="span" display="inline-block" w={8} h={8} mr={8} bdrs="50%" bg={`${COLOURS[state] ?? 'blue'}.6`} />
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

const STEPS: [Intl.RelativeTimeFormatUnit, number][] = [
  ['year', 31_557_600],
  ['month', 2_629_800],
  ['day', 86_400],
  ['hour', 3_600],
  ['minute', 60],
  ['second', 1],
]
const relative = new Intl.RelativeTimeFormat('en', { numeric: 'auto' })

export function ago(at: string, now = Date.now()): string {
  const seconds = Math.round((new Date(at).getTime() - now) / 1000)
  const [unit, size] = STEPS.find(([, size]) => Math.abs(seconds) >= size) ?? ['second', 1]
  return relative.format(Math.trunc(seconds / size), unit)
}

const TICK_MS = 5_000
const clock = new EventTarget()
let ticks = 0
setInterval(() => {
  ticks++
  clock.dispatchEvent(new Event('tick'))
}, TICK_MS)

function onTick(look: () => void): () => void {
  clock.addEventListener('tick', look)
  return () => clock.removeEventListener('tick', look)
}

/** A relative time that updates itself, even in a memoized row. */
export function RelativeTime({ at }: { at?: string | null }): ReactNode {
  useSyncExternalStore(onTick, () => ticks)
  if (!at) return <Text c="dimmed">–</Text>
  return (
    <Text component="time" dateTime={at} title={new Date(at).toLocaleString()} size="sm" style={{ whiteSpace: 'nowrap' }}>
      {ago(at)}
    </Text>
  )
}
