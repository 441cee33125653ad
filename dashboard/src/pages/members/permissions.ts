/** The permissions that Atoll checks. Others that clients have set are preserved. */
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
  'read:limits',
  'read:audit_logs',
]
