import { Anchor, SimpleGrid, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { api, bodyOf } from '../api/client'
import { organizationId } from '../api/organization'
import { DAILY_USAGE, QUOTAS } from '../api/queries'
import { Failed } from '../components/feedback'
import { Heading, Meter, Panel } from '../components/layout'
import { Listing } from '../components/Listing'
import { decimal } from '../format'

interface Share {
  name: string
  used: number
  /** Zero means unlimited. */
  quota: number
  unit?: string
}

const HEAVIEST = 10

export function Limits(): ReactNode {
  const { data: usage, error } = useQuery(QUOTAS)
  return (
    <Stack gap="lg">
      <Heading title="Limits" description="Your organization’s current usage and quotas." />
      <Failed error={error} />
      {usage ? (
        <>
          <SimpleGrid cols={{ base: 1, sm: 2, lg: 3 }}>
            {usage.regionUsage.map((region) => (
              <Shares
                key={`${region.regionId} ${region.sandboxClass}`}
                title={`Region ${region.regionId}`}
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
          <Heaviest />
          <Days />
        </>
      ) : null}
    </Stack>
  )
}

function Days(): ReactNode {
  const { data: days, error } = useQuery(DAILY_USAGE)
  return (
    <Listing
      title="Daily usage"
      order={3}
      empty="No usage yet."
      rows={days}
      error={error}
      idOf={(row) => `${row.date} ${row.regionId}`}
      columns={[
        { name: 'Day (UTC)', show: (row) => row.date },
        { name: 'Region', show: (row) => row.regionId },
        { name: 'CPU-hours', align: 'right', show: (row) => decimal(row.cpuHours) },
        { name: 'Memory (GiB-hours)', align: 'right', show: (row) => decimal(row.memoryGibHours) },
        { name: 'Disk (GiB-hours)', align: 'right', show: (row) => decimal(row.diskGibHours) },
      ]}
    />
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
  return (
    <Listing
      title="Top sandboxes by usage"
      order={3}
      empty="No sandbox has run recently."
      rows={heaviest}
      error={error}
      idOf={(row) => row.sandboxId}
      columns={[
        {
          name: 'Sandbox',
          show: ({ name, sandboxId }) => (name ? <Anchor component={Link} to={`/sandboxes/${sandboxId}`}>{name}</Anchor> : `${sandboxId} (deleted)`),
        },
        { name: 'CPU-hours', align: 'right', show: (row) => decimal(row.totalCPUSeconds / 3600) },
        { name: 'Memory (GiB-hours)', align: 'right', show: (row) => decimal(row.totalRAMGBSeconds / 3600) },
        { name: 'Disk (GiB-hours)', align: 'right', show: (row) => decimal(row.totalDiskGBSeconds / 3600) },
      ]}
    />
  )
}

function Shares({ title, shares }: { title: string; shares: Share[] }): ReactNode {
  return (
    <Panel title={title}>
      {shares.map(({ name, used, quota, unit = '' }) => (
        <Meter key={name} name={name} percent={quota && (100 * used) / quota} label={`${decimal(used)} ${quota ? `of ${decimal(quota)} ${unit}` : `${unit} (no limit)`}`} />
      ))}
    </Panel>
  )
}
