import { PasswordInput, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Container } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Registry, api } from '../api/client'
import { registriesQuery } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime } from '../components/values'

export function Registries(): ReactNode {
  const registries = useQuery(registriesQuery)
  const create = useSubmit(
    ({ name = '', url = '', username = '', password = '', project }: Record<string, string>) =>
      api.POST('/docker-registry', { body: { name, url, username, password, project } }),
    'registries',
  )
  const remove = useAction((id: string) => api.DELETE('/docker-registry/{id}', { params: { path: { id } } }), 'registries')
  const columns: Column<Registry>[] = [
    { name: 'Name', render: (row) => row.name },
    { name: 'URL', render: (row) => row.url },
    { name: 'Username', render: (row) => row.username },
    { name: 'Project', render: (row) => row.project || '–' },
    { name: 'Updated', render: (row) => <RelativeTime timestamp={row.updatedAt} /> },
    {
      name: '',
      render: (row) => (
        <ConfirmButton label="Delete" message={`Images from ${row.url} will be pulled without these credentials.`} onConfirm={() => remove.mutate(row.id)} />
      ),
    },
  ]
  return (
    <Listing
      title="Registries"
      description="Add credentials to pull images from private registries."
      emptyMessage="No registries yet. Public images need no credentials."
      EmptyIcon={Container}
      rows={registries.data}
      error={registries.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <Dialog label="New registry" onSubmit={create}>
          <TextInput name="name" label="Name" required data-autofocus />
          <TextInput name="url" label="URL" placeholder="registry.example.org" required />
          <TextInput name="username" label="Username" required autoComplete="off" />
          <PasswordInput name="password" label="Password" required autoComplete="off" />
          <TextInput name="project" label="Project" />
        </Dialog>
      }
    />
  )
}
