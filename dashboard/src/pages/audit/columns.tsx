import { Anchor, Badge, Group, Stack, Text } from '@mantine/core'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import type { AuditEntry } from '../../api/client'
import type { Column } from '../../components/Listing'
import { RelativeTime } from '../../components/values'
import { actionLabel, clientLabel, kindLabel } from './labels'

export const COLUMNS: Column<AuditEntry>[] = [
  { name: 'Time', show: (row) => <RelativeTime at={row.createdAt} /> },
  { name: 'Actor', show: (row) => <Who entry={row} /> },
  { name: 'Action', show: (row) => <What entry={row} /> },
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
        <Who entry={row} />
        <What entry={row} />
        <From entry={row} />
      </div>
    ),
  },
]

function Who({ entry }: { entry: AuditEntry }): ReactNode {
  const { actorEmail, actorId, actorApiKeyPrefix: prefix, actorApiKeySuffix: suffix } = entry
  return (
    <>
      <Text size="sm" title={actorId}>
        {actorEmail || actorId}
      </Text>
      {prefix || suffix ? (
        <Text size="xs" c="dimmed">
          key {prefix}…{suffix}
        </Text>
      ) : null}
    </>
  )
}

function What({ entry: { action, targetType, targetId } }: { entry: AuditEntry }): ReactNode {
  return (
    <>
      <Text size="sm" fw={600}>
        {actionLabel(action)}
      </Text>
      {targetType ? (
        <Group gap={4} wrap="nowrap">
          <Text size="sm" miw="max-content">
            {kindLabel(targetType)}
          </Text>
          {targetId ? <Target kind={targetType} id={targetId} /> : null}
        </Group>
      ) : null}
    </>
  )
}

/** Long IDs are truncated. */
const WIDTH = { base: 120, md: 160 }

function Target({ kind, id }: { kind: string; id: string }): ReactNode {
  return kind === 'sandbox' ? (
    <Anchor component={Link} to={`/sandboxes/${id}`} title={id} truncate maw={WIDTH}>
      {id}
    </Anchor>
  ) : (
    <Text size="sm" title={id} truncate maw={WIDTH}>
      {id}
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
      <Text size="sm">{ipAddress || '–'}</Text>
      {client ? (
        <Text size="xs" c="dimmed" title={userAgent ?? undefined} truncate maw={180}>
          {client}
        </Text>
      ) : null}
    </>
  )
}
