// The fork tree from the root ancestor to a sandbox's own forks. Other branches load on demand.

import { Anchor, Box, Button, Group, Text } from '@mantine/core'
import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, unwrap } from '../../api/client'
import { ErrorAlert } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { SandboxStateBadge } from '../../components/values'

/** The number of forks that a branch shows initially. */
const INITIAL_FORK_LIMIT = 20

export function Forks({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data: ancestors, error } = useQuery({
    queryKey: ['sandboxes', 'ancestors', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/ancestors', { params: { path: { sandboxIdOrName: sandbox.id } } })),
  })
  const { data: forks } = useForks(sandbox.id, true)
  if (!ancestors || !(ancestors.length || forks?.length)) return <ErrorAlert error={error} />
  return (
    <Panel title="Fork tree">
      <Box component="ul" aria-label="Fork tree" m={0} p={0} style={{ listStyle: 'none' }}>
        <Branch sandbox={ancestors.at(-1) ?? sandbox} lineage={[sandbox, ...ancestors].map(({ id }) => id)} />
      </Box>
    </Panel>
  )
}

function useForks(sandboxIdOrName: string, enabled: boolean): UseQueryResult<Sandbox[]> {
  return useQuery({
    queryKey: ['sandboxes', 'forks', sandboxIdOrName],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/forks', { params: { path: { sandboxIdOrName } } })),
    enabled,
  })
}

/** Renders a sandbox and its forks. `lineage` lists the ID of the page's sandbox, then those of its ancestors. */
function Branch({ sandbox, lineage }: { sandbox: Sandbox; lineage: string[] }): ReactNode {
  const isInLineage = lineage.includes(sandbox.id)
  const [isOpen, setOpen] = useState(isInLineage)
  const [limit, setLimit] = useState(INITIAL_FORK_LIMIT)
  const { data: forks, error } = useForks(sandbox.id, isOpen)
  const visibleForks = forks?.filter((fork, index) => index < limit || lineage.includes(fork.id)) ?? []
  const hiddenCount = (forks?.length ?? 0) - visibleForks.length
  return (
    <li>
      <Group gap="xs" py={2}>
        {sandbox.id === lineage[0] ? (
          <Text fw={700} aria-current="page">
            {sandbox.name}
          </Text>
        ) : (
          <Anchor component={Link} to={`/sandboxes/${sandbox.id}`}>
            {sandbox.name}
          </Anchor>
        )}
        <SandboxStateBadge sandbox={sandbox} />
        {isInLineage ? null : (
          <Button size="compact-xs" variant="subtle" aria-label={`Forks of ${sandbox.name}`} aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
            {isOpen && forks?.length === 0 ? 'No forks' : 'Forks'}
          </Button>
        )}
      </Group>
      <ErrorAlert error={error} />
      {isOpen && visibleForks.length ? (
        <Box component="ul" m={0} ml={4} pl="md" style={{ listStyle: 'none', borderLeft: '1px solid var(--mantine-color-default-border)' }}>
          {visibleForks.map((fork) => (
            <Branch key={fork.id} sandbox={fork} lineage={lineage} />
          ))}
          {hiddenCount ? (
            <li>
              <Button size="compact-xs" variant="subtle" onClick={() => setLimit(limit + 5 * INITIAL_FORK_LIMIT)}>
                {hiddenCount} more
              </Button>
            </li>
          ) : null}
        </Box>
      ) : null}
    </li>
  )
}
