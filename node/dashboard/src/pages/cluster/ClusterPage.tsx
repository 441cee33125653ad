import { Group, SimpleGrid, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import type { SandboxListItem } from '../../api/client'
import { isAdministrator, useCluster } from '../../api/cluster'
import { ErrorAlert } from '../../components/feedback'
import { Heading, Loading, Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'
import { pluralize } from '../../format'
import { DEFAULT_FILTER, fetchSandboxPage } from '../sandboxes/list'
import { AddNode } from './AddNode'
import { type ClusterChange, useClusterChanges } from './changes'
import { type Region, getRegions, isUnknown, isUp } from './health'
import { NodeActions } from './NodeActions'
import { NodeCard } from './NodeCard'
import { Latencies, RaftGroups, ReplicationHealth } from './tables'
import { Warnings } from './Warnings'

/** The number of recently used sandboxes whose placement is shown. */
const TRACKED_SANDBOXES = 100
const POLL_MS = 2_000

export function ClusterPage(): ReactNode {
  const { data: cluster, error } = useCluster(POLL_MS)
  const { data: page } = useQuery({
    queryKey: ['sandboxes', 'placement'],
    queryFn: () => fetchSandboxPage({ ...DEFAULT_FILTER, order: 'last used first' }, undefined, TRACKED_SANDBOXES),
    // Poll, because a planned move changes no state and so emits no event.
    refetchInterval: POLL_MS,
  })
  const changes = useClusterChanges(cluster, page?.items)
  const canManage = cluster !== undefined && isAdministrator(cluster)
  return (
    <Stack gap="lg">
      <Heading title="Cluster" description="Every node accepts traffic for every sandbox." actions={canManage ? <AddNode /> : null} />
      <ErrorAlert error={error} />
      {cluster ? (
        <>
          <Warnings cluster={cluster} />
          {getRegions(cluster).map((region) => (
            <RegionSection key={region.name} region={region} canManage={canManage} sandboxes={page?.items ?? []} />
          ))}
          <Latencies cluster={cluster} />
          <RaftGroups cluster={cluster} />
          {canManage ? <ReplicationHealth cluster={cluster} /> : null}
          <Events changes={changes} />
        </>
      ) : (
        !error && <Loading />
      )}
    </Stack>
  )
}

function RegionSection({ region, canManage, sandboxes }: { region: Region; canManage: boolean; sandboxes: SandboxListItem[] }): ReactNode {
  const { name, nodes, group } = region
  const total = pluralize(nodes.length, 'node')
  const summary = nodes.every(isUnknown) ? `Health of ${total} unknown` : `${nodes.filter(isUp).length} of ${total} up`
  return (
    <Stack gap="xs">
      <Heading order={3} title={`Region ${name}`} actions={<Text c="dimmed">{summary}</Text>} />
      <SimpleGrid cols={{ base: 1, sm: 2, lg: 3 }}>
        {nodes.map((node) => (
          <NodeCard
            key={node.id}
            node={node}
            group={group}
            sandboxes={sandboxes.filter((sandbox) => sandbox.runnerId === node.id && sandbox.state !== 'archived')}
            actions={canManage ? <NodeActions node={node} /> : null}
          />
        ))}
      </SimpleGrid>
    </Stack>
  )
}

function Events({ changes }: { changes: ClusterChange[] }): ReactNode {
  return (
    <Panel title="Events">
      <Stack gap={4} role="log">
        {changes.length ? null : <Text c="dimmed">No node, leader or placement changes since you opened this page.</Text>}
        {changes.map(({ sequence, timestamp, text }) => (
          <Group key={sequence} justify="space-between" wrap="nowrap">
            <Text>{text}</Text>
            <RelativeTime timestamp={timestamp} />
          </Group>
        ))}
      </Stack>
    </Panel>
  )
}
