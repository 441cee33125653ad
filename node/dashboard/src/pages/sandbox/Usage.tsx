import { Card, SimpleGrid, Text } from '@mantine/core'
import { useQuery, useQueryClient } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Sandbox, fetchToolbox } from '../../api/client'
import { ErrorAlert } from '../../components/feedback'
import { formatBytes } from '../../format'

interface Metrics {
  cpuCount: number
  cpuUsedPct: number
  memTotal: number
  memUsed: number
  diskTotal: number
  diskUsed: number
  timestampUnix: number
}

const POLL_INTERVAL_MS = 2_000
const MAX_SAMPLES = 600

/** Loads the sandbox's metrics history, then polls for new samples. */
export function Usage({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const queryClient = useQueryClient()
  const queryKey = ['usage', sandbox.id]
  const { data: samples = [], error } = useQuery({
    queryKey,
    queryFn: async () => {
      const cachedSamples = queryClient.getQueryData<Metrics[]>(queryKey)
      const response = await fetchToolbox(sandbox.id, cachedSamples ? '/system/metrics' : '/system/metrics?history')
      const { history = [], ...newSample } = (await response.json()) as Metrics & { history?: Metrics[] }
      return [...(cachedSamples ?? history).slice(1 - MAX_SAMPLES), newSample]
    },
    refetchInterval: POLL_INTERVAL_MS,
  })
  const latestSample = samples.at(-1)
  const charts = [
    { name: 'CPU', getRatio: (sample: Metrics) => sample.cpuUsedPct / 100, formatLabel: (sample: Metrics) => `${sample.cpuUsedPct.toFixed(0)} % of ${sample.cpuCount} CPU` },
    { name: 'Memory', getRatio: (sample: Metrics) => sample.memUsed / sample.memTotal, formatLabel: (sample: Metrics) => `${formatBytes(sample.memUsed)} of ${formatBytes(sample.memTotal)}` },
    { name: 'Disk', getRatio: (sample: Metrics) => sample.diskUsed / sample.diskTotal, formatLabel: (sample: Metrics) => `${formatBytes(sample.diskUsed)} of ${formatBytes(sample.diskTotal)}` },
  ]
  return (
    <>
      <ErrorAlert error={error} />
      {latestSample ? (
        <SimpleGrid cols={{ base: 1, md: 3 }}>
          {charts.map(({ name, getRatio, formatLabel }) => (
            <Card key={name}>
              <Text fw={600}>{name}</Text>
              <Text c="dimmed">
                {formatLabel(latestSample)}
              </Text>
              <AreaChart name={name} samples={samples} getRatio={getRatio} />
            </Card>
          ))}
        </SimpleGrid>
      ) : null}
    </>
  )
}

function AreaChart({ name, samples, getRatio }: { name: string; samples: Metrics[]; getRatio: (sample: Metrics) => number }): ReactNode {
  const endTime = samples.at(-1)?.timestampUnix ?? 0
  const minutes = Math.max(2, Math.ceil((endTime - (samples[0]?.timestampUnix ?? endTime)) / 60))
  const points = samples.map((sample) => `${minutes - (endTime - sample.timestampUnix) / 60},${100 - 100 * Math.min(1, Math.max(0, getRatio(sample)))}`)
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
