// The latency, Raft and replication sections of the cluster page.

import { Group, Stack, Text } from '@mantine/core'
import { CircleCheck } from 'lucide-react'
import type { ReactNode } from 'react'

import type { Cluster, ClusterGroup, Replication } from '../../api/client'
import { useNodeNames, useReplication } from '../../api/cluster'
import { type Column, DataTable } from '../../components/DataTable'
import { ErrorAlert } from '../../components/feedback'
import { Heading, Panel } from '../../components/layout'
import { formatNumber, pluralize } from '../../format'
import { faultTolerance, getRegions, isUnknown } from './health'

const LISTED_OBJECTS_MAX = 20

export function Latencies({ cluster }: { cluster: Cluster }): ReactNode {
  const { latencies = [], brokenLinks = [] } = cluster
  if (!latencies.length && !brokenLinks.length) return null
  const regions = getRegions(cluster).map(({ name }) => name)
  const findLatency = (from: string, to: string) => latencies.find((latency) => latency.from === from && latency.to === to)
  const isBroken = (from: string, to: string) => brokenLinks.some((link) => link.from === from && link.to === to)
  const renderLink = (from: string, to: string): ReactNode => {
    if (isBroken(from, to) || isBroken(to, from)) return <Text c="red">Down</Text>
    const latency = findLatency(from, to) ?? findLatency(to, from)
    return latency ? `${(latency.roundTripMicros / 1000).toFixed(1)} ms` : '–'
  }
  const columns: Column<string>[] = [
    { name: 'From', render: (from) => from },
    ...regions.map((to) => ({ name: `To ${to}`, render: (from: string) => renderLink(from, to) })),
  ]
  return (
    <Stack gap="xs">
      <Heading order={3} title="Latency" description="Round-trip times within and between regions." />
      <DataTable title="Latency" rows={regions} columns={columns} getRowKey={String} phoneLayout="columns" />
    </Stack>
  )
}

export function RaftGroups({ cluster }: { cluster: Cluster }): ReactNode {
  const getNodeName = useNodeNames()
  const formatNodeNames = (ids: string[]): string => ids.map(getNodeName).sort().join(', ') || '–'
  const renderFaultTolerance = (group: ClusterGroup): ReactNode => {
    const failures = group.leader ? faultTolerance(group, cluster.nodes) : -1
    if (group.leader && cluster.nodes.every(isUnknown)) return 'Unknown'
    return failures > 0 ? pluralize(failures, 'failure') : <Text c={failures ? 'red' : 'orange'}>{failures ? 'No quorum' : 'None'}</Text>
  }
  const columns: Column<ClusterGroup>[] = [
    { name: 'Group', render: ({ name }) => name },
    { name: 'Leader', render: ({ leader }) => (leader ? getNodeName(leader) : '–') },
    { name: 'Voters', render: ({ voters }) => formatNodeNames(voters) },
    { name: 'Learners', render: ({ learners }) => formatNodeNames(learners) },
    { name: 'Fault tolerance', render: renderFaultTolerance },
    { name: 'Term', align: 'right', render: ({ term }) => term },
    { name: 'Log index', align: 'right', render: ({ lastApplied }) => lastApplied ?? '–' },
  ]
  return (
    <Stack gap="xs">
      <Heading order={3} title="Raft groups" description="Each region has its own group. The cluster group holds the state that all regions share." />
      <DataTable title="Raft groups" rows={cluster.groups} columns={columns} getRowKey={({ name }) => name} />
    </Stack>
  )
}

export function ReplicationHealth({ cluster }: { cluster: Cluster }): ReactNode {
  const { data, error } = useReplication(cluster)
  const getNodeName = useNodeNames()
  if (!data) return <ErrorAlert error={error} />
  const { objects, underReplicated, unreachableRegions } = data
  const columns: Column<Replication['objects'][number]>[] = [
    { name: 'Name', render: ({ name }) => name },
    { name: 'Kind', render: ({ kind }) => kind },
    { name: 'Replicas', render: ({ nodes, desiredReplicas }) => `${nodes.length} of ${desiredReplicas}` },
    { name: 'Nodes', render: ({ nodes }) => nodes.map(getNodeName).join(', ') || '–' },
  ]
  return (
    <Panel title="Replication">
      <ErrorAlert error={error} />
      {unreachableRegions.length ? <Text c="orange">These regions could not be checked: {unreachableRegions.join(', ')}.</Text> : null}
      {objects.length ? (
        <DataTable title="Under-replicated objects" rows={objects.slice(0, LISTED_OBJECTS_MAX)} columns={columns} getRowKey={(row) => `${row.name} ${row.image}`} />
      ) : (
        <Group gap="xs" wrap="nowrap">
          <CircleCheck size={16} color="var(--success)" />
          <Text>No under-replicated disks, snapshots or images were found.</Text>
        </Group>
      )}
      {underReplicated > LISTED_OBJECTS_MAX ? <Text c="dimmed">{formatNumber(underReplicated - LISTED_OBJECTS_MAX)} more are not shown.</Text> : null}
    </Panel>
  )
}
