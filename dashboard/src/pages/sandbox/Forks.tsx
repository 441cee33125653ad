// The fork tree from the root ancestor to a sandbox's own forks. Other branches load on demand.

import { Anchor, Box, Button, Group, Text } from '@mantine/core'
import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, bodyOf } from '../../api/client'
import { Failed } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { State } from '../../components/values'

/** The number of forks that a branch shows initially. */
const SHOWN = 20

export function Forks({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data: ancestors, error } = useQuery({
    queryKey: ['sandboxes', 'ancestors', sandbox.id],
    queryFn: () => bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ancestors', { params: { path: { sandboxIdOrName: sandbox.id } } })),
  })
  const { data: forks } = useForks(sandbox.id, true)
  if (!ancestors || !(ancestors.length || forks?.length)) return <Failed error={error} />
  return (
    <Panel title="Fork tree">
      <Box component="ul" aria-label="Fork tree" m={0} p={0} style={{ listStyle: 'none' }}>
        <Branch sandbox={ancestors.at(-1) ?? sandbox} line={[sandbox, ...ancestors].map(({ id }) => id)} />
      </Box>
    </Panel>
  )
}

function useForks(sandboxIdOrName: string, enabled: boolean): UseQueryResult<Sandbox[]> {
  return useQuery({
    queryKey: ['sandboxes', 'forks', sandboxIdOrName],
    queryFn: () => bodyOf(api.GET('/sandbox/{sandboxIdOrName}/forks', { params: { path: { sandboxIdOrName } } })),
    enabled,
  })
}

/** `line` has the IDs of the current sandbox and its ancestors. */
function Branch({ sandbox, line }: { sandbox: Sandbox; line: string[] }): ReactNode {
  const isInLine = line.includes(sandbox.id)
  const [isOpen, setOpen] = useState(isInLine)
  const [count, setCount] = useState(SHOWN)
  const { data: forks, error } = useForks(sandbox.id, isOpen)
  const shown = forks?.filter((fork, index) => index < count || line.includes(fork.id)) ?? []
  const hidden = (forks?.length ?? 0) - shown.length
  return (
    <li>
      <Group gap="xs" py={2}>
        {sandbox.id === line[0] ? (
          <Text fw={700} aria-current="page">
            {sandbox.name}
          </Text>
        ) : (
          <Anchor component={Link} to={`/sandboxes/${sandbox.id}`}>
            {sandbox.name}
          </Anchor>
        )}
        <State state={sandbox.state} reason={sandbox.errorReason} />
        {isInLine ? null : (
          <Button size="compact-xs" variant="subtle" aria-label={`Forks of ${sandbox.name}`} aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
            {isOpen && forks?.length === 0 ? 'No forks' : 'Forks'}
          </Button>
        )}
      </Group>
      <Failed error={error} />
      {isOpen && shown.length ? (
        <Box component="ul" m={0} ml={4} pl="md" style={{ listStyle: 'none', borderLeft: '1px solid var(--mantine-color-default-border)' }}>
          {shown.map((fork) => (
            <Branch key={fork.id} sandbox={fork} line={line} />
          ))}
          {hidden ? (
            <li>
              <Button size="compact-xs" variant="subtle" onClick={() => setCount(count + 5 * SHOWN)}>
                {hidden} more
              </Button>
            </li>
          ) : null}
        </Box>
      ) : null}
    </li>
  )
}
