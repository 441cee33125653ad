import { Alert, Group, Radio, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { KeyRound } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type ApiKey, api, unwrap } from '../api/client'
import { useCurrentApiKey, usePermissions } from '../api/identity'
import { apiKeysQuery, membersQuery } from '../api/queries'
import { CodeBlock } from '../components/CodeBlock'
import { Dialog } from '../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { PERMISSIONS, PermissionBadges, PermissionFields } from '../components/permissions'
import { RelativeTime } from '../components/values'
import { shortName } from '../format'

export function Keys(): ReactNode {
  const [createdKey, setCreatedKey] = useState<string>()
  const hasPermission = usePermissions()
  const members = useQuery(membersQuery).data
  const currentKey = useCurrentApiKey()
  const apiKeys = useQuery(apiKeysQuery)
  const create = useSubmit(async ({ name = '', expires, access, ...checked }: Record<string, string>) => {
    const expiresAt = expires ? new Date(expires).toISOString() : undefined
    const body = { name, permissions: access === 'restricted' ? Object.keys(checked) : currentKey.data?.permissions, expiresAt, administrator: false }
    const key = await unwrap(api.POST('/api-keys', { body }))
    setCreatedKey(key.value)
  }, 'keys')
  const remove = useAction(
    ({ userId, name }: ApiKey) => api.DELETE('/api-keys/{userId}/{name}', { params: { path: { userId, name } } }),
    'keys',
  )
  const columns: Column<ApiKey>[] = [
    {
      name: 'Name',
      render: (row) => (
        <>
          {row.name}
          <Text size="xs" c="dimmed" ff="monospace">
            {row.value}
          </Text>
        </>
      ),
    },
    { name: 'Owner', render: (row) => members?.find(({ userId }) => userId === row.userId)?.name ?? shortName(row.userId) },
    { name: 'Permissions', render: (row) => <PermissionBadges permissions={row.permissions} /> },
    { name: 'Created', render: (row) => <RelativeTime timestamp={row.createdAt} /> },
    { name: 'Last used', render: (row) => (row.lastUsedAt ? <RelativeTime timestamp={row.lastUsedAt} /> : 'never') },
    { name: 'Expires', render: (row) => (row.expiresAt ? <RelativeTime timestamp={row.expiresAt} /> : 'never') },
    {
      name: '',
      render: (row) => (
        <ConfirmButton
          label="Delete"
          message={`${row.name} and the tokens that it issued will stop working immediately.`}
          disabled={row.name === currentKey.data?.name && row.userId === currentKey.data.userId}
          onConfirm={() => remove.mutate(row)}
        />
      ),
    },
  ]
  return (
    <Stack>
      {createdKey ? (
        <Alert title="Your new API key" onClose={() => setCreatedKey(undefined)} withCloseButton closeButtonLabel="Hide the key">
          <Stack gap="xs">
            <Text>It will not be shown again.</Text>
            <CodeBlock text={createdKey} />
          </Stack>
        </Alert>
      ) : null}
      <Listing
        title="API keys"
        description="API keys authenticate SDKs, the CLI and other clients."
        emptyMessage="No API keys yet."
        EmptyIcon={KeyRound}
        rows={apiKeys.data}
        error={apiKeys.error}
        columns={columns}
        getRowKey={(row) => `${row.userId} ${row.name}`}
        actions={
          <Dialog label="New key" onSubmit={create}>
            <TextInput name="name" label="Name" required data-autofocus />
            <AccessFields available={PERMISSIONS.filter(hasPermission)} />
            <TextInput name="expires" type="datetime-local" label="Expires" description="Optional. The new key cannot outlive the key that you are using." />
          </Dialog>
        }
      />
    </Stack>
  )
}

function AccessFields({ available }: { available: string[] }): ReactNode {
  const [access, setAccess] = useState('all')
  return (
    <>
      <Radio.Group name="access" label="Permissions" value={access} onChange={setAccess}>
        <Group mt={6}>
          <Radio value="all" label="All of your permissions" />
          <Radio value="restricted" label="Restricted" />
        </Group>
      </Radio.Group>
      {access === 'restricted' ? <PermissionFields available={available} /> : null}
    </>
  )
}
