import { Anchor, Group, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, bodyOf } from '../../api/client'
import { Failed } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { RelativeTime, State } from '../../components/values'

const SHOWN = 20

/** Lists the newest snapshots of a sandbox. */
export function Snapshots({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const query = { sourceSandboxId: sandbox.id, limit: SHOWN, sort: 'createdAt', order: 'desc' }
  const { data, error } = useQuery({
    queryKey: ['snapshots', query],
    queryFn: () => bodyOf(api.GET('/snapshots', { params: { query } })),
  })
  if (!data?.items.length) return <Failed error={error} />
  return (
    <Panel title="Snapshots of this sandbox">
      {data.items.map((snapshot) => (
        <Group key={snapshot.id} gap="xs">
          <Text>{snapshot.name}</Text>
          <State state={snapshot.state} reason={snapshot.errorReason} />
          <RelativeTime at={snapshot.createdAt} />
        </Group>
      ))}
      {data.total > SHOWN ? (
        <Anchor component={Link} to="/snapshots">
          {data.total - SHOWN} more
        </Anchor>
      ) : null}
    </Panel>
  )
}
