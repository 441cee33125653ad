// A card with a node's Raft role, load, faults and sandboxes.

import { Alert, Anchor, Badge, Card, Group, Progress, SimpleGrid, Stack, Text } from '@mantine/core'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import type { ClusterNode, SandboxListItem } from '../../api/client'
import { State } from '../../components/values'

const NAMED = 6
const NEARLY_FULL = 90

interface Props {
  node: ClusterNode
  leads: boolean
  votes?: boolean
  sandboxes: SandboxListItem[]
}

export function NodeCard({ node, leads, votes, sandboxes }: Props): ReactNode {
  return (
    <Card withBorder padding="sm" component="section" aria-label={node.name}>
      <Stack gap={8}>
        <Group justify="space-between">
          <Text fw={600}>{node.name}</Text>
          <Group gap={6}>
            {leads ? <Badge tt="none">leader</Badge> : votes ? <Badge variant="light" tt="none">voter</Badge> : null}
            <State state={node.health} />
          </Group>
        </Group>
        <Text size="xl">
          {node.sandboxes} <Text component="span" size="sm">{node.sandboxes === 1 ? 'sandbox' : 'sandboxes'}</Text>
        </Text>
        {node.load?.fault ? <Alert color="orange" p="xs">Not accepting new sandboxes: {node.load.fault}</Alert> : null}
        {node.load && node.health !== 'down' ? <Load load={node.load} /> : null}
        <Group gap="4 12">
          {sandboxes.slice(0, NAMED).map(({ id, name }) => (
            <Anchor key={id} component={Link} to={`/sandboxes/${id}`} size="sm" truncate maw={140}>
              {name}
            </Anchor>
          ))}
          {sandboxes.length > NAMED ? <Text size="sm">and {sandboxes.length - NAMED} more</Text> : null}
        </Group>
        <Text size="sm" c="dimmed">
          {[node.zone, node.http, `ssh ${node.ssh}`, node.self ? 'serving this page' : null].filter(Boolean).join(' · ')}
        </Text>
      </Stack>
    </Card>
  )
}

function Load({ load: { busyPercent, cpu, memoryGib, diskGib } }: { load: NonNullable<ClusterNode['load']> }): ReactNode {
  const share = ({ allocated, total }: typeof cpu, unit: string): [number, string] => [(100 * allocated) / Math.max(1, total), `${allocated} of ${total}${unit}`]
  const bars: [string, number, string][] = [
    ['Load', busyPercent, `${busyPercent} %`],
    ['CPUs', ...share(cpu, '')],
    ['Memory', ...share(memoryGib, ' GiB')],
    ['Disk', ...share(diskGib, ' GiB')],
  ]
  return (
    <SimpleGrid cols={2} spacing="sm" verticalSpacing={6}>
      {bars.map(([name, percent, label]) => (
        <div key={name}>
          <Group justify="space-between" gap={4}>
            <Text size="xs">{name}</Text>
            <Text size="xs" c="dimmed">{label}</Text>
          </Group>
          <Progress value={percent} color={percent >= NEARLY_FULL ? 'orange' : undefined} size="sm" aria-label={name} />
        </div>
      ))}
    </SimpleGrid>
  )
}
