import { PasswordInput, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type Registry, api, bodyOf } from '../api/client'
import { Dialog } from '../components/Dialog'
import { type Column, Listing } from '../components/Listing'
import { Confirm, useAction } from '../components/feedback'
import { RelativeTime } from '../components/values'

export function Registries(): ReactNode {
  const list = useQuery({ queryKey: ['registries'], queryFn: () => bodyOf(api.GET('/docker-registry')) })
  const create = useAction(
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
      about="Add credentials to pull images from private registries."
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <Dialog label="New registry" onSubmit={create.mutateAsync}>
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
