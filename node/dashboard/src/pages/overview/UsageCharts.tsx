// Bar charts of the organization's daily usage, summed over all regions.

import { Box, Card, Flex, Group, SimpleGrid, Text, Tooltip } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { dailyUsageQuery } from '../../api/queries'
import { ErrorAlert } from '../../components/feedback'
import { formatNumber } from '../../format'

const CHART_DAYS = 14
const DAY_MS = 86_400_000
const SERIES = [
  { name: 'CPU usage', field: 'cpuHours', unit: 'CPU-hours' },
  { name: 'Memory usage', field: 'memoryGibHours', unit: 'GiB-hours' },
  { name: 'Disk usage', field: 'diskGibHours', unit: 'GiB-hours' },
] as const

const dayFormat = new Intl.DateTimeFormat('en', { month: 'short', day: 'numeric', timeZone: 'UTC' })

export function UsageCharts(): ReactNode {
  const { data: usage, error, dataUpdatedAt } = useQuery(dailyUsageQuery)
  if (!usage) return <ErrorAlert error={error} />
  const days = Array.from({ length: CHART_DAYS }, (_, index) => {
    const day = new Date(dataUpdatedAt - (CHART_DAYS - 1 - index) * DAY_MS)
    return { label: dayFormat.format(day), regions: usage.filter(({ date }) => day.toISOString().startsWith(date)) }
  })
  return (
    <SimpleGrid cols={{ base: 1, md: 3 }}>
      {SERIES.map(({ name, field, unit }) => (
        <BarChart key={name} name={name} unit={unit} bars={days.map(({ label, regions }) => ({ label, value: regions.reduce((sum, region) => sum + region[field], 0) }))} />
      ))}
    </SimpleGrid>
  )
}

function BarChart({ name, unit, bars }: { name: string; unit: string; bars: { label: string; value: number }[] }): ReactNode {
  const peak = Math.max(...bars.map(({ value }) => value))
  const total = bars.reduce((sum, { value }) => sum + value, 0)
  return (
    <Card>
      <Group justify="space-between" gap={4}>
        <Text fw={600}>{name}</Text>
        <Text c="dimmed">{`${formatNumber(total)} ${unit}`}</Text>
      </Group>
      <Flex h={88} gap={4} mt="md" mb={6} role="img" aria-label={`${name} per day, with a peak of ${formatNumber(peak)} ${unit}`}>
        {bars.map(({ label, value }) => (
          <Tooltip key={label} label={`${label}: ${formatNumber(value)} ${unit}`} events={{ hover: true, focus: false, touch: true }}>
            <Flex flex={1} align="end" bg="var(--surface-hover)" bdrs={3}>
              {value ? <Box w="100%" h={`${(100 * value) / peak}%`} mih={2} bg="var(--chart)" bdrs={3} /> : null}
            </Flex>
          </Tooltip>
        ))}
      </Flex>
      <Group justify="space-between" c="dimmed">
        <Text size="xs">{bars[0]?.label}</Text>
        <Text size="xs">Today (UTC)</Text>
      </Group>
    </Card>
  )
}
