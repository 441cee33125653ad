import { PasswordInput, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Container } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Registry, api } from '../api/client'
import { REGISTRIES } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { Confirm, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime } from '../components/values'

export function Registries(): ReactNode {
  const list = useQuery(REGISTRIES)
  const create = useSubmit(
    ({ name = '', url = '', username = '', password = '', project }: Record<string, string>) =>
      api.POST('/docker-registry', { body: { name, url, username, password, project } }),
    'registries',
  )
  const remove = useAction((id: string) => api.DELETE('/docker-registry/{id}', { params: { path: { id } } }), 'registries')
  const columns: Column<Registry>[] = [
    { name: 'Name', show: (row) => row.name },
    { name: 'URL', show: (row) => row.url },
    { name: 'Username', show: (row) => row.username },
    { name: 'Project', show: (row) => row.project || '–' },
    { name: 'Updated', show: (row) => <RelativeTime at={row.updatedAt} /> },
    {
      name: '',
      show: (row) => (
        <Confirm label="Delete" question={`Images from ${row.url} will be pulled without these credentials.`} onConfirm={() => remove.mutate(row.id)} />
      ),
    },
  ]
  return (
    <Listing
      title="Registries"
      description="Add credentials to pull images from private registries."
      empty="No registries yet. Public images need no credentials."
      EmptyIcon={Container}
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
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
