import { Button, Checkbox, Group, MultiSelect, Text, TextInput } from '@mantine/core'
import { notifications } from '@mantine/notifications'
import { Webhook } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type WebhookEndpoint, type WebhookEvent, api, bodyOf } from '../../api/client'
import { organizationId } from '../../api/organization'
import { Dialog } from '../../components/Dialog'
import { Confirm, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { State } from '../../components/values'
import { useEndpoints } from './endpoints'
import { Secret } from './Secret'

type Fields = Record<string, string>

const EVENTS: WebhookEvent[] = [
  'sandbox.created',
  'sandbox.state.updated',
  'snapshot.created',
  'snapshot.state.updated',
  'snapshot.removed',
  'volume.created',
  'volume.state.updated',
]

/** An unchecked box submits no field. */
function described({ url = '', description = '', events, enabled }: Fields): Pick<WebhookEndpoint, 'url' | 'description' | 'events' | 'enabled'> {
  const chosen = events?.split(',') ?? []
  return { url, description, events: EVENTS.filter((event) => chosen.includes(event)), enabled: enabled !== undefined }
}

const named = ({ organizationId, id }: WebhookEndpoint): { path: { organizationId: string; endpointId: string } } => ({
  path: { organizationId, endpointId: id },
})

export function Endpoints(): ReactNode {
  const [shown, setShown] = useState<WebhookEndpoint>()
  const list = useEndpoints()
  const create = useSubmit(async (fields: Fields) => {
    const params = { path: { organizationId: await organizationId() } }
    setShown(await bodyOf(api.POST('/webhooks/organizations/{organizationId}/endpoints', { params, body: described(fields) })))
  }, 'webhooks')
  const change = useSubmit(
    ({ endpoint, fields }: { endpoint: WebhookEndpoint; fields: Fields }) =>
      api.PATCH('/webhooks/organizations/{organizationId}/endpoints/{endpointId}', { params: named(endpoint), body: described(fields) }),
    'webhooks',
  )
  const test = useAction(async (endpoint: WebhookEndpoint) => {
    await api.POST('/webhooks/organizations/{organizationId}/endpoints/{endpointId}/test', { params: named(endpoint) })
    notifications.show({ message: 'Test event queued. See the messages below.' })
  }, 'webhook messages')
  const remove = useAction(
    (endpoint: WebhookEndpoint) => api.DELETE('/webhooks/organizations/{organizationId}/endpoints/{endpointId}', { params: named(endpoint) }),
    'webhooks',
    'webhook messages',
  )
  const columns: Column<WebhookEndpoint>[] = [
    {
      name: 'URL',
      show: (row) => (
        <div style={{ overflowWrap: 'anywhere' }}>
          {row.url}
          <Text c="dimmed">
            {row.description}
          </Text>
        </div>
      ),
    },
    { name: 'Events', show: (row) => <Text>{row.events.join(', ') || 'All events'}</Text> },
    { name: 'State', show: (row) => <State state={row.enabled ? 'active' : 'disabled'} reason={row.disabledReason} /> },
    {
      name: '',
      show: (row) => (
        <Group gap="xs" wrap="nowrap" justify="flex-end">
          <Dialog
            label="Edit"
            title={row.url}
            action="Save"
            variant="default"
            size="compact-sm"
            onSubmit={(fields) => change({ endpoint: row, fields })}
          >
            <EndpointFields before={row} />
          </Dialog>
          <Secret endpoint={row} opened={shown?.id === row.id} onClose={() => setShown(undefined)} onOpen={() => setShown(row)} />
          <Button size="compact-sm" variant="default" onClick={() => test.mutate(row)}>
            Test
          </Button>
          <Confirm label="Delete" question={`${row.url} will stop receiving events.`} onConfirm={() => remove.mutate(row)} />
        </Group>
      ),
    },
  ]
  return (
    <Listing
      title="Webhooks"
      EmptyIcon={Webhook}
      empty="Add an endpoint to receive a signed request when a sandbox, snapshot or volume changes."
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <Dialog label="New endpoint" onSubmit={create}>
          <EndpointFields />
        </Dialog>
      }
    />
  )
}

function EndpointFields({ before }: { before?: WebhookEndpoint }): ReactNode {
  return (
    <>
      <TextInput name="url" type="url" label="URL" placeholder="https://example.org/hook" defaultValue={before?.url} required data-autofocus />
      <TextInput name="description" label="Description" defaultValue={before?.description} />
      <MultiSelect name="events" label="Events" description="Leave empty to receive all events." data={EVENTS} defaultValue={before?.events} clearable />
      <Checkbox name="enabled" label="Enabled" defaultChecked={before?.enabled ?? true} />
    </>
  )
}
