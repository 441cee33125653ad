import { Button, Checkbox, Group, MultiSelect, Text, TextInput } from '@mantine/core'
import { notifications } from '@mantine/notifications'
import { Webhook } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type WebhookEndpoint, type WebhookEvent, api, unwrap } from '../../api/client'
import { getOrganizationId } from '../../api/organization'
import { Dialog } from '../../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { StateBadge } from '../../components/values'
import { useEndpoints } from './endpoints'
import { Secret } from './Secret'

type FormValues = Record<string, string>

const EVENTS: WebhookEvent[] = [
  'sandbox.created',
  'sandbox.state.updated',
  'snapshot.created',
  'snapshot.state.updated',
  'snapshot.removed',
  'volume.created',
  'volume.state.updated',
]

/** Converts the form values to a request body. `enabled` is absent when its checkbox is unchecked. */
function toRequestBody({ url = '', description = '', events, enabled }: FormValues): Pick<WebhookEndpoint, 'url' | 'description' | 'events' | 'enabled'> {
  const selectedEvents = events?.split(',') ?? []
  return { url, description, events: EVENTS.filter((event) => selectedEvents.includes(event)), enabled: enabled !== undefined }
}

const endpointParams = ({ organizationId, id }: WebhookEndpoint): { path: { organizationId: string; endpointId: string } } => ({
  path: { organizationId, endpointId: id },
})

export function Endpoints(): ReactNode {
  const [revealedEndpoint, setRevealedEndpoint] = useState<WebhookEndpoint>()
  const endpoints = useEndpoints()
  const create = useSubmit(async (fields: FormValues) => {
    const params = { path: { organizationId: await getOrganizationId() } }
    setRevealedEndpoint(await unwrap(api.POST('/webhooks/organizations/{organizationId}/endpoints', { params, body: toRequestBody(fields) })))
  }, 'webhooks')
  const update = useSubmit(
    ({ endpoint, fields }: { endpoint: WebhookEndpoint; fields: FormValues }) =>
      api.PATCH('/webhooks/organizations/{organizationId}/endpoints/{endpointId}', { params: endpointParams(endpoint), body: toRequestBody(fields) }),
    'webhooks',
  )
  const sendTestEvent = useAction(async (endpoint: WebhookEndpoint) => {
    await api.POST('/webhooks/organizations/{organizationId}/endpoints/{endpointId}/test', { params: endpointParams(endpoint) })
    notifications.show({ message: 'Test event queued. See the messages below.' })
  }, 'webhook messages')
  const remove = useAction(
    (endpoint: WebhookEndpoint) => api.DELETE('/webhooks/organizations/{organizationId}/endpoints/{endpointId}', { params: endpointParams(endpoint) }),
    'webhooks',
    'webhook messages',
  )
  const columns: Column<WebhookEndpoint>[] = [
    {
      name: 'URL',
      render: (row) => (
        <div style={{ overflowWrap: 'anywhere' }}>
          {row.url}
          <Text c="dimmed">
            {row.description}
          </Text>
        </div>
      ),
    },
    { name: 'Events', render: (row) => <Text>{row.events.join(', ') || 'All events'}</Text> },
    { name: 'State', render: (row) => <StateBadge state={row.enabled ? 'active' : 'disabled'} reason={row.disabledReason} /> },
    {
      name: '',
      render: (row) => (
        <Group gap="xs" wrap="nowrap" justify="flex-end">
          <Dialog
            label="Edit"
            title={row.url}
            submitLabel="Save"
            variant="default"
            size="compact-sm"
            onSubmit={(fields) => update({ endpoint: row, fields })}
          >
            <EndpointFields initialValues={row} />
          </Dialog>
          <Secret endpoint={row} opened={revealedEndpoint?.id === row.id} onClose={() => setRevealedEndpoint(undefined)} onOpen={() => setRevealedEndpoint(row)} />
          <Button size="compact-sm" variant="default" onClick={() => sendTestEvent.mutate(row)}>
            Test
          </Button>
          <ConfirmButton label="Delete" message={`${row.url} will stop receiving events.`} onConfirm={() => remove.mutate(row)} />
        </Group>
      ),
    },
  ]
  return (
    <Listing
      title="Webhooks"
      EmptyIcon={Webhook}
      emptyMessage="Add an endpoint to receive a signed request when a sandbox, snapshot or volume changes."
      rows={endpoints.data}
      error={endpoints.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <Dialog label="New endpoint" onSubmit={create}>
          <EndpointFields />
        </Dialog>
      }
    />
  )
}

function EndpointFields({ initialValues }: { initialValues?: WebhookEndpoint }): ReactNode {
  return (
    <>
      <TextInput name="url" type="url" label="URL" placeholder="https://example.org/hook" defaultValue={initialValues?.url} required data-autofocus />
      <TextInput name="description" label="Description" defaultValue={initialValues?.description} />
      <MultiSelect name="events" label="Events" description="Leave empty to receive all events." data={EVENTS} defaultValue={initialValues?.events} clearable />
      <Checkbox name="enabled" label="Enabled" defaultChecked={initialValues?.enabled ?? true} />
    </>
  )
}
