import { Checkbox, Code, PasswordInput, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Lock } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Secret, api } from '../api/client'
import { secretsQuery } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime } from '../components/values'

export function Secrets(): ReactNode {
  const secrets = useQuery(secretsQuery)
  const create = useSubmit(
    ({ name = '', value = '', hosts, everywhere }: Record<string, string>) =>
      api.POST('/secret', { body: { name, value, hosts: hosts?.split(',').map((host) => host.trim()).filter(Boolean), everywhere: everywhere !== undefined } }),
    'secrets',
  )
  const replace = useSubmit(
    ({ id = '', value }: Record<string, string>) => api.PATCH('/secret/{secretId}', { params: { path: { secretId: id } }, body: { value } }),
    'secrets',
  )
  const remove = useAction((id: string) => api.DELETE('/secret/{secretId}', { params: { path: { secretId: id } } }), 'secrets')
  const columns: Column<Secret>[] = [
    { name: 'Name', render: (row) => row.name },
    { name: 'Allowed hosts', render: (row) => <Text>{row.hosts.join(', ') || (row.headerRulesOnly ? 'header rules only' : 'any host, port 443')}</Text> },
    { name: 'Placeholder', render: (row) => <Code>{row.placeholder}</Code> },
    { name: 'Updated', render: (row) => <RelativeTime timestamp={row.updatedAt} /> },
    {
      name: '',
      render: (row) => (
        <>
          <Dialog label="Replace" submitLabel="Replace" variant="default" size="compact-sm" onSubmit={({ value = '' }) => replace({ id: row.id, value })}>
            <PasswordInput name="value" label={`New value of ${row.name}`} required data-autofocus autoComplete="off" />
          </Dialog>{' '}
          <ConfirmButton label="Delete" message={`Sandboxes will no longer be able to use ${row.name}.`} onConfirm={() => remove.mutate(row.id)} />
        </>
      ),
    },
  ]
  return (
    <Listing
      title="Secrets"
      description="A sandbox can use a secret without seeing it. Atoll inserts the value into outbound requests to the allowed hosts."
      emptyMessage="No secrets yet. Add one, and select it when you create a sandbox."
      EmptyIcon={Lock}
      rows={secrets.data}
      error={secrets.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <Dialog label="New secret" onSubmit={create}>
          <TextInput name="name" label="Name" required data-autofocus />
          <PasswordInput name="value" label="Value" description="You cannot view the value later." required autoComplete="off" />
          <TextInput name="hosts" label="Allowed hosts" description="Separate hosts with commas. * allows any host." required pattern=".*[^\s,].*" placeholder="*.example.org, GET api.example.com/repos/**" />
          <Checkbox name="everywhere" label="Substitute in paths, queries and bodies as well as headers" />
        </Dialog>
      }
    />
  )
}
