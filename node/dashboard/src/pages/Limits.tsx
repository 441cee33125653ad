import { Anchor, SimpleGrid, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { api, unwrap } from '../api/client'
import { getOrganizationId } from '../api/organization'
import { dailyUsageQuery, quotasQuery } from '../api/queries'
import { ErrorAlert } from '../components/feedback'
import { Heading, Meter, Panel } from '../components/layout'
import { Listing } from '../components/Listing'
import { formatNumber } from '../format'

interface QuotaUsage {
  name: string
  used: number
  /** Zero means unlimited. */
  quota: number
  unit?: string
}

const TOP_SANDBOX_COUNT = 10

export function Limits(): ReactNode {
  const { data: usage, error } = useQuery(quotasQuery)
  return (
    <Stack gap="lg">
      <Heading title="Limits" description="Your organization’s current usage and quotas." />
      <ErrorAlert error={error} />
      {usage ? (
        <>
          <SimpleGrid cols={{ base: 1, sm: 2, lg: 3 }}>
            {usage.regionUsage.map((region) => (
              <QuotaPanel
                key={`${region.regionId} ${region.sandboxClass}`}
                title={`Region ${region.regionId}`}
                quotas={[
                  { name: 'CPUs', used: region.currentCpuUsage, quota: region.totalCpuQuota },
                  { name: 'Memory', used: region.currentMemoryUsage, quota: region.totalMemoryQuota, unit: 'GiB' },
                  { name: 'Disk', used: region.currentDiskUsage, quota: region.totalDiskQuota, unit: 'GiB' },
                ]}
              />
            ))}
            <QuotaPanel
              title="All regions"
              quotas={[
                { name: 'Snapshots', used: usage.currentSnapshotUsage, quota: usage.totalSnapshotQuota },
                { name: 'Volumes', used: usage.currentVolumeUsage, quota: usage.totalVolumeQuota },
              ]}
            />
          </SimpleGrid>
          <TopSandboxes />
          <DailyUsage />
        </>
      ) : null}
    </Stack>
  )
}

function DailyUsage(): ReactNode {
  const { data: days, error } = useQuery(dailyUsageQuery)
  return (
    <Listing
      title="Daily usage"
      order={3}
      emptyMessage="No usage yet."
      rows={days}
      error={error}
      getRowKey={(row) => `${row.date} ${row.regionId}`}
      columns={[
        { name: 'Day (UTC)', render: (row) => row.date },
        { name: 'Region', render: (row) => row.regionId },
        { name: 'CPU-hours', align: 'right', render: (row) => formatNumber(row.cpuHours) },
        { name: 'Memory (GiB-hours)', align: 'right', render: (row) => formatNumber(row.memoryGibHours) },
        { name: 'Disk (GiB-hours)', align: 'right', render: (row) => formatNumber(row.diskGibHours) },
      ]}
    />
  )
}

function TopSandboxes(): ReactNode {
  const { data: topSandboxes, error } = useQuery({
    queryKey: ['heaviest'],
    queryFn: async () => {
      const path = { organizationId: await getOrganizationId() }
      const entries = await unwrap(api.GET('/organization/{organizationId}/usage/sandbox', { params: { path } }))
      // The list includes volumes, which have no CPU usage.
      const sortedByCpu = entries.filter((entry) => entry.totalCPUSeconds > 0).sort((a, b) => b.totalCPUSeconds - a.totalCPUSeconds)
      const withName = async (entry: (typeof entries)[number]) => {
        const { items } = await unwrap(api.GET('/sandbox', { params: { query: { id: entry.sandboxId } } }))
        return { ...entry, name: items[0]?.name }
      }
      return Promise.all(sortedByCpu.slice(0, TOP_SANDBOX_COUNT).map(withName))
    },
    // Do not poll, because the response has up to 10,000 entries.
    refetchInterval: false,
    staleTime: 60_000,
  })
  return (
    <Listing
      title="Top sandboxes by usage"
      order={3}
      emptyMessage="No sandbox has run recently."
      rows={topSandboxes}
      error={error}
      getRowKey={(row) => row.sandboxId}
      columns={[
        {
          name: 'Sandbox',
          render: ({ name, sandboxId }) => (name ? <Anchor component={Link} to={`/sandboxes/${sandboxId}`}>{name}</Anchor> : `${sandboxId} (deleted)`),
        },
        { name: 'CPU-hours', align: 'right', render: (row) => formatNumber(row.totalCPUSeconds / 3600) },
        { name: 'Memory (GiB-hours)', align: 'right', render: (row) => formatNumber(row.totalRAMGBSeconds / 3600) },
        { name: 'Disk (GiB-hours)', align: 'right', render: (row) => formatNumber(row.totalDiskGBSeconds / 3600) },
      ]}
    />
  )
}

function QuotaPanel({ title, quotas }: { title: string; quotas: QuotaUsage[] }): ReactNode {
  return (
    <Panel title={title}>
      {quotas.map(({ name, used, quota, unit = '' }) => (
        <Meter key={name} name={name} percent={quota && (100 * used) / quota} label={`${formatNumber(used)} ${quota ? `of ${formatNumber(quota)} ${unit}` : `${unit} (no limit)`}`} />
      ))}
    </Panel>
  )
}
