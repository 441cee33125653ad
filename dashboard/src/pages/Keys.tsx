import { Alert, Group, Radio, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { KeyRound } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type Key, api, bodyOf } from '../api/client'
import { useOwnKey, usePermissions } from '../api/identity'
import { KEYS, MEMBERS } from '../api/queries'
import { CodeBlock } from '../components/CodeBlock'
import { Dialog } from '../components/Dialog'
import { Confirm, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { PERMISSIONS, PermissionBadges, PermissionFields } from '../components/permissions'
import { RelativeTime } from '../components/values'
import { shortName } from '../format'

export function Keys(): ReactNode {
  const [made, setMade] = useState<string>()
  const can = usePermissions()
  const members = useQuery(MEMBERS).data
  const own = useOwnKey()
  const list = useQuery(KEYS)
  const create = useSubmit(async ({ name = '', expires, access, ...checked }: Record<string, string>) => {
    const expiresAt = expires ? new Date(expires).toISOString() : undefined
    const body = { name, permissions: access === 'restricted' ? Object.keys(checked) : own.data?.permissions, expiresAt, administrator: false }
    const key = await bodyOf(api.POST('/api-keys', { body }))
    setMade(key.value)
  }, 'keys')
  const remove = useAction(
    ({ userId, name }: Key) => api.DELETE('/api-keys/{userId}/{name}', { params: { path: { userId, name } } }),
    'keys',
  )
  const columns: Column<Key>[] = [
    {
      name: 'Name',
      show: (row) => (
        <>
          {row.name}
          <Text size="xs" c="dimmed" ff="monospace">
            {row.value}
          </Text>
        </>
      ),
    },
    { name: 'Owner', show: (row) => members?.find(({ userId }) => userId === row.userId)?.name ?? shortName(row.userId) },
    { name: 'Permissions', show: (row) => <PermissionBadges permissions={row.permissions} /> },
    { name: 'Created', show: (row) => <RelativeTime at={row.createdAt} /> },
    { name: 'Last used', show: (row) => (row.lastUsedAt ? <RelativeTime at={row.lastUsedAt} /> : 'never') },
    { name: 'Expires', show: (row) => (row.expiresAt ? <RelativeTime at={row.expiresAt} /> : 'never') },
    {
      name: '',
      show: (row) => (
        <Confirm
          label="Delete"
          question={`${row.name} and the tokens that it issued will stop working immediately.`}
          disabled={row.name === own.data?.name && row.userId === own.data.userId}
          onConfirm={() => remove.mutate(row)}
        />
      ),
    },
  ]
  return (
    <Stack>
      {made ? (
        <Alert title="Your new API key" onClose={() => setMade(undefined)} withCloseButton closeButtonLabel="Hide the key">
          <Stack gap="xs">
            <Text>It will not be shown again.</Text>
            <CodeBlock text={made} />
          </Stack>
        </Alert>
      ) : null}
      <Listing
        title="API keys"
        description="API keys authenticate SDKs, the CLI and other clients."
        empty="No API keys yet."
        EmptyIcon={KeyRound}
        rows={list.data}
        error={list.error}
        columns={columns}
        idOf={(row) => `${row.userId} ${row.name}`}
        actions={
          <Dialog label="New key" onSubmit={create}>
            <TextInput name="name" label="Name" required data-autofocus />
            <AccessFields available={PERMISSIONS.filter(can)} />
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
