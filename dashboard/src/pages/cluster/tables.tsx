// The latency, Raft and replication sections of the cluster page.

import { Group, Stack, Text } from '@mantine/core'
import { CircleCheck } from 'lucide-react'
import type { ReactNode } from 'react'

import type { Cluster, ClusterGroup, Replication } from '../../api/client'
import { useNodeNames, useReplication } from '../../api/cluster'
import { type Column, DataTable } from '../../components/DataTable'
import { Failed } from '../../components/feedback'
import { Heading, Panel } from '../../components/layout'
import { counted, decimal } from '../../format'
import { faultTolerance, regionsOf } from './health'

const LISTED_OBJECTS_MAX = 20

export function Latencies({ cluster }: { cluster: Cluster }): ReactNode {
  const { latencies } = cluster
  if (!latencies?.length) return null
  const regions = regionsOf(cluster).map(({ name }) => name)
  const measured = (from: string, to: string) => latencies.find((latency) => latency.from === from && latency.to === to)
  const between = (from: string, to: string): string => {
    const latency = measured(from, to) ?? measured(to, from)
    return latency ? `${(latency.roundTripMicros / 1000).toFixed(1)} ms` : '–'
  }
  const columns: Column<string>[] = [
    { name: 'From', show: (from) => from },
    ...regions.map((to) => ({ name: `To ${to}`, show: (from: string) => between(from, to) })),
  ]
  return (
    <Stack gap="xs">
      <Heading order={3} title="Latency" description="Round-trip times within and between regions." />
      <DataTable title="Latency" rows={regions} columns={columns} idOf={String} phoneLayout="columns" />
    </Stack>
  )
}

export function RaftGroups({ cluster }: { cluster: Cluster }): ReactNode {
  const nodeName = useNodeNames()
  const names = (ids: string[]): string => ids.map(nodeName).sort().join(', ') || '–'
  const tolerance = (group: ClusterGroup): ReactNode => {
    const failures = group.leader ? faultTolerance(group, cluster.nodes) : -1
    return failures > 0 ? counted(failures, 'failure') : <Text c={failures ? 'red' : 'orange'}>{failures ? 'No quorum' : 'None'}</Text>
  }
  const columns: Column<ClusterGroup>[] = [
    { name: 'Group', show: ({ name }) => name },
    { name: 'Leader', show: ({ leader }) => (leader ? nodeName(leader) : '–') },
    { name: 'Voters', show: ({ voters }) => names(voters) },
    { name: 'Learners', show: ({ learners }) => names(learners) },
    { name: 'Fault tolerance', show: tolerance },
    { name: 'Term', align: 'right', show: ({ term }) => term },
    { name: 'Log index', align: 'right', show: ({ lastApplied }) => lastApplied ?? '–' },
  ]
  return (
    <Stack gap="xs">
      <Heading order={3} title="Raft groups" description="Each region has its own group. The cluster group holds the state that all regions share." />
      <DataTable title="Raft groups" rows={cluster.groups} columns={columns} idOf={({ name }) => name} />
    </Stack>
  )
}

export function ReplicationHealth({ cluster }: { cluster: Cluster }): ReactNode {
  const { data, error } = useReplication(cluster)
  const nodeName = useNodeNames()
  if (!data) return <Failed error={error} />
  const { objects, underReplicated, unreachableRegions } = data
  const columns: Column<Replication['objects'][number]>[] = [
    { name: 'Name', show: ({ name }) => name },
    { name: 'Kind', show: ({ kind }) => kind },
    { name: 'Replicas', show: ({ nodes, desiredReplicas }) => `${nodes.length} of ${desiredReplicas}` },
    { name: 'Nodes', show: ({ nodes }) => nodes.map(nodeName).join(', ') || '–' },
  ]
  return (
    <Panel title="Replication">
      <Failed error={error} />
      {unreachableRegions.length ? <Text c="orange">These regions could not be checked: {unreachableRegions.join(', ')}.</Text> : null}
      {objects.length ? (
        <DataTable title="Under-replicated objects" rows={objects.slice(0, LISTED_OBJECTS_MAX)} columns={columns} idOf={(row) => `${row.name} ${row.image}`} />
      ) : (
        <Group gap="xs" wrap="nowrap">
          <CircleCheck size={16} color="var(--success)" />
          <Text>No under-replicated disks, snapshots or images were found.</Text>
        </Group>
      )}
      {underReplicated > LISTED_OBJECTS_MAX ? <Text c="dimmed">{decimal(underReplicated - LISTED_OBJECTS_MAX)} more are not shown.</Text> : null}
    </Panel>
  )
}
