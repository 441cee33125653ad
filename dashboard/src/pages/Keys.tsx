import { Alert, Code, MultiSelect, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Key, api, bodyOf } from '../api/client'
import { Dialog } from '../components/Dialog'
import { type Column, Listing } from '../components/Listing'
import { Confirm, useAction } from '../components/feedback'
import { Copied, RelativeTime } from '../components/values'
import { PERMISSIONS } from './members/permissions'
import { useOwnKey } from './ownKey'

export function Keys(): ReactNode {
  const [made, setMade] = useState<string>()
  const [permissions, setPermissions] = useState<string[]>([])
  const own = useOwnKey()
  const list = useQuery({ queryKey: ['keys'], queryFn: () => bodyOf(api.GET('/api-keys')) })
  const create = useAction(async ({ name = '', expires }: Record<string, string>) => {
    const expiresAt = expires ? new Date(expires).toISOString() : undefined
    const body = { name, permissions: permissions.length ? permissions : own.data?.permissions, expiresAt, administrator: false }
    const key = await bodyOf(api.POST('/api-keys', { body }))
    setMade(key.value)
  }, 'keys')
  const remove = useAction(
    ({ userId, name }: Key) => api.DELETE('/api-keys/{userId}/{name}', { params: { path: { userId, name } } }),
    'keys',
  )
  const columns: Column<Key>[] = [
    { name: 'Name', show: (row) => row.name },
    { name: 'Key', show: (row) => <Code style={{ whiteSpace: 'nowrap' }}>{row.value}</Code> },
    { name: 'Permissions', show: (row) => <Text size="sm" lineClamp={2} title={row.permissions.join(', ')}>{row.permissions.join(', ')}</Text> },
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
            <Text size="sm">It will not be shown again.</Text>
            <Copied text={made} />
          </Stack>
        </Alert>
      ) : null}
      <Listing
        title="API keys"
        about="API keys authenticate SDKs, the CLI and other clients."
        rows={list.data}
        error={list.error}
        columns={columns}
        idOf={(row) => `${row.userId} ${row.name}`}
        actions={
          <Dialog label="New key" onSubmit={create.mutateAsync}>
            <TextInput name="name" label="Name" required data-autofocus />
            <MultiSelect
              label="Permissions"
              placeholder={permissions.length ? '' : 'All of your permissions'}
              data={own.data?.permissions ?? PERMISSIONS}
              value={permissions}
              onChange={setPermissions}
              clearable
            />
            <TextInput name="expires" type="datetime-local" label="Expires" description="Optional. The new key cannot outlive the key that you are using." />
          </Dialog>
        }
      />
    </Stack>
  )
}
