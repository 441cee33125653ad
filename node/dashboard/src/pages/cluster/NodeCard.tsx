// A card with a node's Raft role, load and sandboxes.

import { Anchor, Badge, Card, Divider, Group, Stack, Text } from '@mantine/core'
import { Server } from 'lucide-react'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import type { ClusterGroup, ClusterNode, SandboxListItem } from '../../api/client'
import { Meter } from '../../components/layout'
import { StateBadge } from '../../components/values'
import { formatBytes, formatNumber, pluralize, shortName } from '../../format'
import { isUp } from './health'

const LINKED_SANDBOXES_MAX = 6
const MIB = 1024 * 1024

interface Props {
  node: ClusterNode
  /** The Raft group of the node's region. */
  group?: ClusterGroup
  sandboxes: SandboxListItem[]
  actions: ReactNode
}

export function NodeCard({ node, group, sandboxes, actions }: Props): ReactNode {
  return (
    <Card component="section" aria-label={node.name}>
      <Stack gap="sm">
        <div>
          <Group gap="xs" wrap="nowrap">
            <Server size={16} />
            <Text fw={600} truncate title={node.id}>
              {node.name}
            </Text>
            {group?.leader === node.id ? <Badge variant="light">leader</Badge> : group && <Badge>{group.voters.includes(node.id) ? 'voter' : 'learner'}</Badge>}
            <Group gap={4} ml="auto" wrap="nowrap">
              <StateBadge state={node.health} />
              {actions}
            </Group>
          </Group>
          <Text size="xs" c="dimmed">
            {[node.zone, node.https || node.http, node.self && 'serving this page'].filter(Boolean).join(' · ')}
          </Text>
        </div>
        {node.load && isUp(node) ? <Load load={node.load} /> : null}
        <Divider color="var(--border)" />
        <Group gap="4px 12px">
          <Text fw={500}>{pluralize(node.sandboxes, 'sandbox', 'sandboxes')}</Text>
          {sandboxes.slice(0, LINKED_SANDBOXES_MAX).map(({ id, name }) => (
            <Anchor key={id} component={Link} to={`/sandboxes/${id}`} truncate maw={140}>
              {shortName(name)}
            </Anchor>
          ))}
        </Group>
      </Stack>
    </Card>
  )
}

/** Shows a node's CPU load, memory usage and allocations. */
function Load({ load: { busyPercent, cpu, memoryGib, diskGib, host } }: { load: NonNullable<ClusterNode['load']> }): ReactNode {
  const allocations = [
    ['vCPUs', cpu, ''],
    ['Memory', memoryGib, ' GiB'],
    ['Disk', diskGib, ' GiB'],
  ] as const
  return (
    <>
      <Meter name="CPU load" percent={busyPercent} label={`${busyPercent}%${host ? ` of ${pluralize(host.cpus, 'core')}` : ''}`} />
      {host ? (
        <Meter name="Memory" percent={(100 * host.memoryUsedMib) / host.memoryMib} label={`${formatBytes(host.memoryUsedMib * MIB)} of ${formatBytes(host.memoryMib * MIB)}`} />
      ) : null}
      <div>
        <Text size="xs" mb={4}>
          Allocated / limit with overcommit
        </Text>
        <Group justify="space-between" gap="xs">
          {allocations.map(([name, { allocated, total }, unit]) => (
            <Text key={name} size="xs" c="dimmed">
              {name}
              <br />
              {`${formatNumber(allocated)} / ${formatNumber(total)}${unit}`}
            </Text>
          ))}
        </Group>
      </div>
    </>
  )
}
