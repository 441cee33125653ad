import { Button, Code, Group, SegmentedControl, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type WebhookMessage, api, bodyOf } from '../../api/client'
import { organizationId } from '../../api/organization'
import { type Column, Listing } from '../../components/Listing'
import { useAction } from '../../components/feedback'
import { RelativeTime, State } from '../../components/values'
import { useEndpoints } from './endpoints'

type Which = 'messages' | 'dead-letters'
type Delivery = WebhookMessage['deliveries'][number]

/** Most messages are delivered within seconds. */
const LOOK_EVERY_MS = 5_000

export function Messages(): ReactNode {
  const [which, setWhich] = useState<Which>('messages')
  const list = useQuery({
    queryKey: ['webhook messages', which],
    queryFn: async () => {
      const params = { path: { organizationId: await organizationId() } }
      return bodyOf(
        which === 'messages'
          ? api.GET('/webhooks/organizations/{organizationId}/messages', { params })
          : api.GET('/webhooks/organizations/{organizationId}/dead-letters', { params }),
      )
    },
    refetchInterval: LOOK_EVERY_MS,
  })
  const resend = useAction(
    async (messageId: string) =>
      api.POST('/webhooks/organizations/{organizationId}/messages/{messageId}/resend', {
        params: { path: { organizationId: await organizationId(), messageId } },
        body: {},
      }),
    'webhook messages',
  )
  const columns: Column<WebhookMessage>[] = [
    { name: 'Time', show: (row) => <RelativeTime at={row.createdAt} /> },
    {
      name: 'Event',
      show: (row) => (
        <details>
          <summary>{row.event}</summary>
          <Code block>{JSON.stringify(row.payload, null, 2)}</Code>
        </details>
      ),
    },
    { name: 'State', show: (row) => <State state={row.state} /> },
    {
      name: 'Attempts',
      show: (row) => (
        <Stack gap={4}>
          {row.deliveries.map((delivery) => (
            <Attempts key={delivery.endpointId} delivery={delivery} />
          ))}
        </Stack>
      ),
    },
    {
      name: '',
      show: (row) =>
        row.state !== 'delivered' && row.deliveries.some(({ attempts }) => attempts.length) ? (
          <Group justify="flex-end">
            <Button size="compact-sm" variant="default" onClick={() => resend.mutate(row.id)}>
              Resend
            </Button>
          </Group>
        ) : null,
    },
  ]
  return (
    <Listing
      title="Messages"
      order={3}
      empty={which === 'messages' ? 'No recent messages.' : 'No failed messages.'}
      rows={list.data?.items}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <SegmentedControl
          size="xs"
          aria-label="Message filter"
          value={which}
          onChange={(value) => setWhich(value === 'messages' ? 'messages' : 'dead-letters')}
          data={[
            { value: 'messages', label: 'All' },
            { value: 'dead-letters', label: 'Failed' },
          ]}
        />
      }
    >
      {list.data?.dropped ? (
        <Text c="red">
          {list.data.dropped} events were dropped because the queue was full.
        </Text>
      ) : null}
    </Listing>
  )
}

function Attempts({ delivery: { endpointId, attempts, nextAttemptAt } }: { delivery: Delivery }): ReactNode {
  const { data: endpoints = [] } = useEndpoints()
  const last = attempts.at(-1)
  return (
    <div style={{ overflowWrap: 'anywhere' }}>
      <Text>{endpoints.find(({ id }) => id === endpointId)?.url ?? 'a deleted endpoint'}</Text>
      <Text size="xs" c="dimmed">
        {attempts.length === 1 ? 'once' : `${attempts.length} times`}
        {last ? `, last: ${last.error ?? last.statusCode ?? 'no response'}` : ''}
        {nextAttemptAt && attempts.length ? `, next attempt at ${new Date(nextAttemptAt).toLocaleTimeString()}` : ''}
      </Text>
    </div>
  )
}
