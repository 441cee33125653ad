// Displays and selects permissions, grouped by resource.

import { Badge, Checkbox, Group, Stack, Text } from '@mantine/core'
import type { ReactNode } from 'react'

import { capitalize } from '../format'

/** The permissions that Atoll checks. Editing a role preserves any other permissions that it has. */
export const PERMISSIONS = [
  'write:sandboxes',
  'delete:sandboxes',
  'write:snapshots',
  'delete:snapshots',
  'write:registries',
  'delete:registries',
  'read:volumes',
  'write:volumes',
  'delete:volumes',
  'manage:secrets',
  'manage:api_keys',
  'read:audit_logs',
]

const RESOURCE_LABELS: Record<string, string> = { api_keys: 'API keys', audit_logs: 'Audit log', runners: 'Nodes', sso: 'SSO' }

const getPermissionAction = (permission: string): string => permission.replace(/:.*/, '')

function groupByResource(permissions: string[]): [string, string[]][] {
  const groups = new Map<string, string[]>()
  for (const permission of permissions) {
    const resource = permission.replace(/.*:/, '')
    const label = RESOURCE_LABELS[resource] ?? capitalize(resource)
    groups.set(label, [...(groups.get(label) ?? []), permission])
  }
  return [...groups]
}

export function PermissionBadges({ permissions }: { permissions: string[] }): ReactNode {
  const hasFullAccess = PERMISSIONS.every((permission) => permissions.includes(permission))
  // Permissions on nodes go beyond the organization, so “Full access” does not cover them.
  const visiblePermissions = hasFullAccess ? permissions.filter((permission) => permission.endsWith(':runners')) : permissions
  return (
    <Group gap={4} title={permissions.join(', ')}>
      {permissions.length ? null : <Badge>Read-only</Badge>}
      {hasFullAccess ? <Badge variant="light">Full access</Badge> : null}
      {groupByResource(visiblePermissions).map(([resource, group]) => (
        <Badge key={resource}>
          {resource}: {group.map(getPermissionAction).join(', ')}
        </Badge>
      ))}
    </Group>
  )
}

/** Each checked box is submitted as a field named after its permission. */
export function PermissionFields({ available, checked = [] }: { available: string[]; checked?: string[] }): ReactNode {
  return (
    <Stack gap="xs" role="group" aria-label="Permissions">
      {groupByResource(available).map(([resource, group]) => (
        <Group key={resource} wrap="nowrap" align="start">
          <Text miw={84}>{resource}</Text>
          <Group gap="xs">
            {group.map((name) => (
              <Checkbox key={name} miw={84} name={name} label={getPermissionAction(name)} aria-label={name} defaultChecked={checked.includes(name)} />
            ))}
          </Group>
        </Group>
      ))}
    </Stack>
  )
}
