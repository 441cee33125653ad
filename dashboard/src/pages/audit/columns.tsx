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
  { name: 'Time', show: (row) => <RelativeTime at={row.createdAt} /> },
  { name: 'Actor', show: (row) => <Who entry={row} /> },
  { name: 'Action', show: (row) => <Activity entry={row} /> },
  { name: 'Status', show: (row) => <Status status={row.statusCode} /> },
  { name: 'Source', show: (row) => <From entry={row} /> },
]

/** The columns for narrow screens. */
export const FEW_COLUMNS: Column<AuditEntry>[] = [
  {
    name: 'Time and status',
    show: (row) => (
      <Stack gap={4} align="start">
        <RelativeTime at={row.createdAt} />
        <Status status={row.statusCode} />
      </Stack>
    ),
  },
  {
    name: 'Details',
    show: (row) => (
      <div style={{ overflowWrap: 'anywhere' }}>
        <Activity entry={row} />
        <Group gap="0 8px" align="baseline" c="dimmed">
          <Who entry={row} />
          <From entry={row} />
        </Group>
      </div>
    ),
  },
]

function Who({ entry }: { entry: AuditEntry }): ReactNode {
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
      {activityLabel(targetType, action)} {targetId ? <Target kind={targetType} id={targetId} /> : null}
    </Text>
  )
}

function Target({ kind, id }: { kind: string; id: string }): ReactNode {
  const name = useTargetName(kind, id)
  return kind === 'sandbox' && name ? (
    <Anchor component={Link} to={`/sandboxes/${encodeURIComponent(id)}`} title={id}>
      {shortName(name)}
    </Anchor>
  ) : (
    <Text span fw={500} title={id}>
      {shortName(name ?? id)}
    </Text>
  )
}

/** Toolbox calls have no status. */
function Status({ status }: { status?: number | null }): ReactNode {
  if (!status) return <Text c="dimmed">–</Text>
  return (
    <Badge variant="light" color={status < 400 ? 'teal' : 'red'}>
      {status}
    </Badge>
  )
}

function From({ entry: { ipAddress, userAgent, source } }: { entry: AuditEntry }): ReactNode {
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
