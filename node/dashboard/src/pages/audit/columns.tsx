import { Anchor, Badge, Group, Stack, Text } from '@mantine/core'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import type { AuditEntry } from '../../api/client'
import type { Column } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { shortName } from '../../format'
import { activityLabel, clientLabel } from './labels'
import { useKeyName, useTargetName } from './names'

export const COLUMNS: Column<AuditEntry>[] = [
  { name: 'Time', render: (row) => <RelativeTime timestamp={row.createdAt} /> },
  { name: 'Actor', render: (row) => <Actor entry={row} /> },
  { name: 'Action', render: (row) => <Activity entry={row} /> },
  { name: 'Status', render: (row) => <Status status={row.statusCode} /> },
  { name: 'Source', render: (row) => <RequestSource entry={row} /> },
]

/** The columns for narrow screens. */
export const COMPACT_COLUMNS: Column<AuditEntry>[] = [
  {
    name: 'Time and status',
    render: (row) => (
      <Stack gap={4} align="start">
        <RelativeTime timestamp={row.createdAt} />
        <Status status={row.statusCode} />
      </Stack>
    ),
  },
  {
    name: 'Details',
    render: (row) => (
      <div style={{ overflowWrap: 'anywhere' }}>
        <Activity entry={row} />
        <Group gap="0 8px" align="baseline" c="dimmed">
          <Actor entry={row} />
          <RequestSource entry={row} />
        </Group>
      </div>
    ),
  },
]

function Actor({ entry }: { entry: AuditEntry }): ReactNode {
  const { actorEmail, actorId, actorApiKeyPrefix: prefix, actorApiKeySuffix: suffix } = entry
  const userName = useTargetName('organization_user', actorId)
  const keyName = useKeyName(entry)
  return (
    <>
      <Text title={actorEmail || actorId}>
        {userName || actorEmail || actorId}
      </Text>
      {prefix || suffix ? (
        <Text size="xs" c="dimmed">
          key {keyName ?? `${prefix}…${suffix}`}
        </Text>
      ) : null}
    </>
  )
}

export function Activity({ entry: { action, targetType, targetId } }: { entry: AuditEntry }): ReactNode {
  return (
    <Text style={{ overflowWrap: 'anywhere' }}>
      {activityLabel(targetType, action)} {targetId ? <Target targetType={targetType} id={targetId} /> : null}
    </Text>
  )
}

function Target({ targetType, id }: { targetType: string; id: string }): ReactNode {
  const name = useTargetName(targetType, id)
  return targetType === 'sandbox' && name ? (
    <Anchor component={Link} to={`/sandboxes/${encodeURIComponent(id)}`} title={id}>
      {shortName(name)}
    </Anchor>
  ) : (
    <Text span fw={500} title={id}>
      {shortName(name ?? id)}
    </Text>
  )
}

/** Shows the HTTP status code. Audit entries for toolbox calls have none. */
function Status({ status }: { status?: number | null }): ReactNode {
  if (!status) return <Text c="dimmed">–</Text>
  return (
    <Badge variant="light" color={status < 400 ? 'teal' : 'red'}>
      {status}
    </Badge>
  )
}

function RequestSource({ entry: { ipAddress, userAgent, source } }: { entry: AuditEntry }): ReactNode {
  const client = source || (userAgent ? clientLabel(userAgent) : '')
  return (
    <>
      <Text>{ipAddress || '–'}</Text>
      {client ? (
        <Text size="xs" c="dimmed" title={userAgent ?? undefined} truncate maw={180}>
          {client}
        </Text>
      ) : null}
    </>
  )
}
