import { Group, SimpleGrid, Stack, Table, Text, Title, Tooltip } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import type { Cluster, SandboxListItem } from '../../api/client'
import { Failed } from '../../components/feedback'
import { RelativeTime, State } from '../../components/values'
import { useCluster } from '../nodes'
import { NO_FILTER, pageOf } from '../sandboxes/list'
import { type Change, useChanges } from './changes'
import { NodeCard } from './NodeCard'

/** The number of recently used sandboxes to track. */
const FOLLOWED = 100

/** Shows the regions, their nodes and their Raft groups. */
export function Mesh(): ReactNode {
  const { data: cluster, error } = useCluster()
  const { data: page } = useQuery({
    queryKey: ['sandboxes', 'mesh'],
    queryFn: () => pageOf({ ...NO_FILTER, order: 'last used first' }, undefined, FOLLOWED),
    // Poll, because a planned move changes no state and so emits no event.
    refetchInterval: 2_000,
  })
  const changes = useChanges(cluster, page?.items)
  const regions = [...new Set(cluster?.nodes.map((node) => node.region))].sort()
  return (
    <Stack>
      <Title order={2}>Cluster</Title>
      <Failed error={error} />
      {cluster ? (
        <>
          <Text c="dimmed">
            Every node accepts traffic for every sandbox. Each region has its own Raft group, and the cluster group holds the state shared by
            all regions. The cards show where your {FOLLOWED} most recently used sandboxes run.
          </Text>
          {regions.map((region) => (
            <Region key={region} region={region} cluster={cluster} sandboxes={page?.items ?? []} />
          ))}
          <Changes changes={changes} />
          <Groups cluster={cluster} />
        </>
      ) : null}
    </Stack>
  )
}

function Region({ region, cluster, sandboxes }: { region: string; cluster: Cluster; sandboxes: SandboxListItem[] }): ReactNode {
  const nodes = cluster.nodes.filter((node) => node.region === region).sort((a, b) => a.name.localeCompare(b.name))
  const group = cluster.groups.find((group) => group.name === `region/${region}`)
  return (
    <Stack gap="xs">
      <Title order={3}>{region}</Title>
      <SimpleGrid cols={{ base: 1, sm: 2, lg: 3 }}>
        {nodes.map((node) => (
          <NodeCard
            key={node.id}
            node={node}
            leads={group?.leader === node.id}
            votes={group?.voters.includes(node.id)}
            sandboxes={sandboxes.filter((sandbox) => sandbox.runnerId === node.id && sandbox.state !== 'archived')}
          />
        ))}
      </SimpleGrid>
    </Stack>
  )
}

function Changes({ changes }: { changes: Change[] }): ReactNode {
  return (
    <Stack gap="xs">
      <Title order={3}>Events</Title>
      {changes.length ? null : <Text c="dimmed">No node, leader or placement changes since you opened this page.</Text>}
      <Stack gap={4} role="log">
        {changes.map(({ number, at, text }) => (
          <Group key={number} justify="space-between" wrap="nowrap">
            <Text size="sm">{text}</Text>
            <RelativeTime at={at} />
          </Group>
        ))}
      </Stack>
    </Stack>
  )
}

function Groups({ cluster }: { cluster: Cluster }): ReactNode {
  const names = (ids: string[]): string => ids.map((id) => cluster.nodes.find((node) => node.id === id)?.name ?? id).sort().join(', ')
  return (
    <Stack gap="xs">
      <Title order={3}>Raft groups</Title>
      <Table.ScrollContainer minWidth={600}>
        <Table>
          <Table.Thead>
            <Table.Tr>
              {['Group', 'Leader', 'Voters', 'Learners', 'Term', 'Log index'].map((name) => (
                <Table.Th key={name}>{name}</Table.Th>
              ))}
            </Table.Tr>
          </Table.Thead>
          <Table.Tbody>
            {cluster.groups.map((group) => (
              <Table.Tr key={group.name}>
                <Table.Td>{group.name}</Table.Td>
                <Table.Td>
                  {group.leader ? names([group.leader]) : <Tooltip label="An election takes about a second."><State state="unknown" /></Tooltip>}
                </Table.Td>
                <Table.Td>{names(group.voters)}</Table.Td>
                <Table.Td>{names(group.learners) || '–'}</Table.Td>
                <Table.Td>{group.term}</Table.Td>
                <Table.Td>{group.lastApplied ?? '–'}</Table.Td>
              </Table.Tr>
            ))}
          </Table.Tbody>
        </Table>
      </Table.ScrollContainer>
    </Stack>
  )
}
