import { Anchor, Card, Group, Progress, SimpleGrid, Stack, Table, Text, Title } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { api, bodyOf } from '../api/client'
import { organizationId } from '../api/organization'
import { Failed } from '../components/feedback'

interface Share {
  name: string
  used: number
  /** Zero means unlimited. */
  quota: number
  unit?: string
}

const HEAVIEST = 10

const hours = (amount: number): string => amount.toLocaleString(undefined, { maximumFractionDigits: 2 })

export function Limits(): ReactNode {
  const { data: usage, error } = useQuery({
    queryKey: ['limits'],
    queryFn: async () => bodyOf(api.GET('/organizations/{organizationId}/usage', { params: { path: { organizationId: await organizationId() } } })),
  })
  return (
    <Stack>
      <Title order={2}>Limits</Title>
      <Failed error={error} />
      {usage ? (
        <>
          <Text c="dimmed">Your organization’s current usage and quotas.</Text>
          <SimpleGrid cols={{ base: 1, sm: 2, lg: 3 }}>
            {usage.regionUsage.map((region) => (
              <Shares
                key={`${region.regionId} ${region.sandboxClass}`}
                title={region.regionId}
                shares={[
                  { name: 'CPUs', used: region.currentCpuUsage, quota: region.totalCpuQuota },
                  { name: 'Memory', used: region.currentMemoryUsage, quota: region.totalMemoryQuota, unit: 'GiB' },
                  { name: 'Disk', used: region.currentDiskUsage, quota: region.totalDiskQuota, unit: 'GiB' },
                ]}
              />
            ))}
            <Shares
              title="All regions"
              shares={[
                { name: 'Snapshots', used: usage.currentSnapshotUsage, quota: usage.totalSnapshotQuota },
                { name: 'Volumes', used: usage.currentVolumeUsage, quota: usage.totalVolumeQuota },
              ]}
            />
          </SimpleGrid>
        </>
      ) : null}
      <Days />
      <Heaviest />
    </Stack>
  )
}

function Days(): ReactNode {
  const { data: days, error } = useQuery({
    queryKey: ['days of use'],
    queryFn: async () => bodyOf(api.GET('/organizations/{organizationId}/usage/days', { params: { path: { organizationId: await organizationId() } } })),
  })
  return (
    <Stack gap="sm">
      <Title order={3}>Daily usage</Title>
      <Failed error={error} />
      {days?.length === 0 ? <Text c="dimmed">No usage yet.</Text> : null}
      {days?.length ? (
        <Table.ScrollContainer minWidth={420}>
          <Table>
            <Table.Thead>
              <Table.Tr>
                <Table.Th>Day (UTC)</Table.Th>
                <Table.Th>Region</Table.Th>
                <Table.Th ta="right">CPU-hours</Table.Th>
                <Table.Th ta="right">Memory (GiB-hours)</Table.Th>
                <Table.Th ta="right">Disk (GiB-hours)</Table.Th>
              </Table.Tr>
            </Table.Thead>
            <Table.Tbody>
              {days.map((day) => (
                <Table.Tr key={`${day.date} ${day.regionId}`}>
                  <Table.Td>{day.date}</Table.Td>
                  <Table.Td>{day.regionId}</Table.Td>
                  <Table.Td ta="right">{hours(day.cpuHours)}</Table.Td>
                  <Table.Td ta="right">{hours(day.memoryGibHours)}</Table.Td>
                  <Table.Td ta="right">{hours(day.diskGibHours)}</Table.Td>
                </Table.Tr>
              ))}
            </Table.Tbody>
          </Table>
        </Table.ScrollContainer>
      ) : null}
    </Stack>
  )
}

function Heaviest(): ReactNode {
  const { data: heaviest, error } = useQuery({
    queryKey: ['heaviest'],
    queryFn: async () => {
      const path = { organizationId: await organizationId() }
      const all = await bodyOf(api.GET('/organization/{organizationId}/usage/sandbox', { params: { path } }))
      // The list includes volumes, which have no CPU usage.
      const most = all.filter((one) => one.totalCPUSeconds > 0).sort((a, b) => b.totalCPUSeconds - a.totalCPUSeconds)
      const named = async (one: (typeof all)[number]) => {
        const { items } = await bodyOf(api.GET('/sandbox', { params: { query: { id: one.sandboxId } } }))
        return { ...one, name: items[0]?.name }
      }
      return Promise.all(most.slice(0, HEAVIEST).map(named))
    },
    // The response has up to 10,000 entries.
    refetchInterval: false,
    staleTime: 60_000,
  })
  if (!heaviest?.length) return <Failed error={error} />
  return (
    <Stack gap="sm">
      <Title order={3}>Top sandboxes by usage</Title>
      <Table.ScrollContainer minWidth={420}>
        <Table>
          <Table.Thead>
            <Table.Tr>
              <Table.Th>Sandbox</Table.Th>
              <Table.Th ta="right">CPU-hours</Table.Th>
              <Table.Th ta="right">Memory (GiB-hours)</Table.Th>
              <Table.Th ta="right">Disk (GiB-hours)</Table.Th>
            </Table.Tr>
          </Table.Thead>
          <Table.Tbody>
            {heaviest.map((one) => (
              <Table.Tr key={one.sandboxId}>
                <Table.Td>
                  {one.name ? (
                    <Anchor component={Link} to={`/sandboxes/${one.sandboxId}`}>
                      {one.name}
                    </Anchor>
                  ) : (
                    `${one.sandboxId} (deleted)`
                  )}
                </Table.Td>
                <Table.Td ta="right">{hours(one.totalCPUSeconds / 3600)}</Table.Td>
                <Table.Td ta="right">{hours(one.totalRAMGBSeconds / 3600)}</Table.Td>
                <Table.Td ta="right">{hours(one.totalDiskGBSeconds / 3600)}</Table.Td>
              </Table.Tr>
            ))}
          </Table.Tbody>
        </Table>
      </Table.ScrollContainer>
    </Stack>
  )
}

function Shares({ title, shares }: { title: string; shares: Share[] }): ReactNode {
  return (
    <Card withBorder>
      <Stack gap="sm">
        <Title order={3}>{title}</Title>
        {shares.map(({ name, used, quota, unit = '' }) => (
          <div key={name}>
            <Group justify="space-between">
              <Text size="sm">{name}</Text>
              <Text size="sm">{`${used} ${quota ? `of ${quota} ` : ''}${unit}${quota ? '' : ' (no limit)'}`}</Text>
            </Group>
            {quota ? <Progress aria-label={name} value={(100 * used) / quota} color={used >= quota ? 'red' : undefined} mt={4} /> : null}
          </div>
        ))}
      </Stack>
    </Card>
  )
}
