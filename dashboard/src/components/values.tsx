// Components that format states, times and sizes.

import { Badge, Button, Code, Group, Text, Tooltip } from '@mantine/core'
import { type ReactNode, useRef, useState, useSyncExternalStore } from 'react'

const COLOURS: Record<string, string> = {
  started: 'teal',
  active: 'teal',
  ready: 'teal',
  delivered: 'teal',
  stopped: 'gray',
  paused: 'gray',
  archived: 'gray',
  inactive: 'gray',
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
    <Badge color={COLOURS[state] ?? 'blue'} variant="light" tt="none" miw="max-content">
      {state.replaceAll('_', ' ')}
    </Badge>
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

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB']

export function bytes(count: number): string {
  const power = Math.min(UNITS.length - 1, count < 1 ? 0 : Math.floor(Math.log2(count) / 10))
  return `${(count / 1024 ** power).toFixed(power ? 1 : 0)} ${UNITS[power]}`
}

/** The Clipboard API needs HTTPS. Otherwise, fall back to copying the selection. */
async function copy(shown: HTMLElement): Promise<void> {
  if (window.isSecureContext) return navigator.clipboard.writeText(shown.innerText)
  window.getSelection()?.selectAllChildren(shown)
  if (!document.execCommand('copy')) throw new Error('the browser refused to copy the text')
}

/** Shows text with a copy button. */
export function Copied({ text }: { text: string }): ReactNode {
  const shown = useRef<HTMLPreElement>(null)
  const [said, say] = useState('Copy')
  const press = (): void => {
    if (!shown.current) return
    copy(shown.current).then(
      () => say('Copied'),
      () => say('Press Ctrl+C'),
    )
  }
  return (
    <Group gap="xs" wrap="nowrap" align="start">
      <Code ref={shown} block style={{ flex: 1, whiteSpace: 'pre-wrap', overflowWrap: 'anywhere' }}>
        {text}
      </Code>
      <Button variant="default" size="compact-sm" onClick={press}>
        {said}
      </Button>
    </Group>
  )
}
