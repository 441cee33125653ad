import { Card, SimpleGrid, Text } from '@mantine/core'
import { useQuery, useQueryClient } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Sandbox, toolbox } from '../../api/client'
import { Failed } from '../../components/feedback'
import { bytes } from '../../format'

interface Metrics {
  cpuCount: number
  cpuUsedPct: number
  memTotal: number
  memUsed: number
  diskTotal: number
  diskUsed: number
  timestampUnix: number
}

const EVERY_MS = 2_000
const KEPT = 600

/** Loads the sandbox's metrics history, then polls for new samples. */
export function Usage({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const queries = useQueryClient()
  const queryKey = ['usage', sandbox.id]
  const { data: seen = [], error } = useQuery({
    queryKey,
    queryFn: async () => {
      const before = queries.getQueryData<Metrics[]>(queryKey)
      const response = await toolbox(sandbox.id, before ? '/system/metrics' : '/system/metrics?history')
      const { history = [], ...now } = (await response.json()) as Metrics & { history?: Metrics[] }
      return [...(before ?? history).slice(1 - KEPT), now]
    },
    refetchInterval: EVERY_MS,
  })
  const last = seen.at(-1)
  const kinds = [
    { name: 'CPU', of: (one: Metrics) => one.cpuUsedPct / 100, label: (one: Metrics) => `${one.cpuUsedPct.toFixed(0)} % of ${one.cpuCount} CPU` },
    { name: 'Memory', of: (one: Metrics) => one.memUsed / one.memTotal, label: (one: Metrics) => `${bytes(one.memUsed)} of ${bytes(one.memTotal)}` },
    { name: 'Disk', of: (one: Metrics) => one.diskUsed / one.diskTotal, label: (one: Metrics) => `${bytes(one.diskUsed)} of ${bytes(one.diskTotal)}` },
  ]
  return (
    <>
      <Failed error={error} />
      {last ? (
        <SimpleGrid cols={{ base: 1, md: 3 }}>
          {kinds.map(({ name, of, label }) => (
            <Card key={name}>
              <Text fw={600}>{name}</Text>
              <Text c="dimmed">
                {label(last)}
              </Text>
              <Curve name={name} seen={seen} of={of} />
            </Card>
          ))}
        </SimpleGrid>
      ) : null}
    </>
  )
}

function Curve({ name, seen, of }: { name: string; seen: Metrics[]; of: (one: Metrics) => number }): ReactNode {
  const end = seen.at(-1)?.timestampUnix ?? 0
  const minutes = Math.max(2, Math.ceil((end - (seen[0]?.timestampUnix ?? end)) / 60))
  const points = seen.map((one) => `${minutes - (end - one.timestampUnix) / 60},${100 - 100 * Math.min(1, Math.max(0, of(one)))}`)
  return (
    <>
      <svg viewBox={`0 0 ${minutes} 100`} preserveAspectRatio="none" height={140} style={{ marginBlock: 8, overflow: 'visible' }} width="100%" role="img" aria-label={`${name} over time`}>
        {[0, 25, 50, 75, 100].map((y) => (
          <line key={y} x2={minutes} y1={y} y2={y} stroke="var(--border)" vectorEffect="non-scaling-stroke" />
        ))}
        <polygon points={`${parseFloat(points[0] ?? '0')},100 ${points.join(' ')} ${minutes},100`} fill="var(--chart)" opacity={0.2} />
        <polyline points={points.join(' ')} fill="none" stroke="var(--chart)" strokeWidth={2} vectorEffect="non-scaling-stroke" />
      </svg>
      <Text size="xs" c="dimmed">
        Last {minutes} minutes
      </Text>
    </>
  )
}
