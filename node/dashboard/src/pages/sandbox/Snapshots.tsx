import { Anchor, Group, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, unwrap } from '../../api/client'
import { ErrorAlert } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { RelativeTime, StateBadge } from '../../components/values'

const SNAPSHOT_LIMIT = 20

/** Lists the newest snapshots of a sandbox. */
export function Snapshots({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const query = { sourceSandboxId: sandbox.id, limit: SNAPSHOT_LIMIT, sort: 'createdAt', order: 'desc' }
  const { data, error } = useQuery({
    queryKey: ['snapshots', query],
    queryFn: () => unwrap(api.GET('/snapshots', { params: { query } })),
  })
  if (!data?.items.length) return <ErrorAlert error={error} />
  return (
    <Panel title="Snapshots of this sandbox">
      {data.items.map((snapshot) => (
        <Group key={snapshot.id} gap="xs">
          <Text>{snapshot.name}</Text>
          <StateBadge state={snapshot.state} reason={snapshot.errorReason} />
          <RelativeTime timestamp={snapshot.createdAt} />
        </Group>
      ))}
      {data.total > SNAPSHOT_LIMIT ? (
        <Anchor component={Link} to="/snapshots">
          {data.total - SNAPSHOT_LIMIT} more
        </Anchor>
      ) : null}
    </Panel>
  )
}
