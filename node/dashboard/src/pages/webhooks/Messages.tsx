import { Button, Code, Group, SegmentedControl, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type WebhookMessage, api, unwrap } from '../../api/client'
import { getOrganizationId } from '../../api/organization'
import { type Column, Listing } from '../../components/Listing'
import { useAction } from '../../components/feedback'
import { RelativeTime, StateBadge } from '../../components/values'
import { useEndpoints } from './endpoints'

type MessageFilter = 'messages' | 'dead-letters'
type Delivery = WebhookMessage['deliveries'][number]

/** The list is polled often, because most messages are delivered within seconds. */
const POLL_INTERVAL_MS = 5_000

export function Messages(): ReactNode {
  const [filter, setFilter] = useState<MessageFilter>('messages')
  const messages = useQuery({
    queryKey: ['webhook messages', filter],
    queryFn: async () => {
      const params = { path: { organizationId: await getOrganizationId() } }
      return unwrap(
        filter === 'messages'
          ? api.GET('/webhooks/organizations/{organizationId}/messages', { params })
          : api.GET('/webhooks/organizations/{organizationId}/dead-letters', { params }),
      )
    },
    refetchInterval: POLL_INTERVAL_MS,
  })
  const resend = useAction(
    async (messageId: string) =>
      api.POST('/webhooks/organizations/{organizationId}/messages/{messageId}/resend', {
        params: { path: { organizationId: await getOrganizationId(), messageId } },
        body: {},
      }),
    'webhook messages',
  )
  const columns: Column<WebhookMessage>[] = [
    { name: 'Time', render: (row) => <RelativeTime timestamp={row.createdAt} /> },
    {
      name: 'Event',
      render: (row) => (
        <details>
          <summary>{row.event}</summary>
          <Code block>{JSON.stringify(row.payload, null, 2)}</Code>
        </details>
      ),
    },
    { name: 'State', render: (row) => <StateBadge state={row.state} /> },
    {
      name: 'Attempts',
      render: (row) => (
        <Stack gap={4}>
          {row.deliveries.map((delivery) => (
            <Attempts key={delivery.endpointId} delivery={delivery} />
          ))}
        </Stack>
      ),
    },
    {
      name: '',
      render: (row) =>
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
      emptyMessage={filter === 'messages' ? 'No recent messages.' : 'No failed messages.'}
      rows={messages.data?.items}
      error={messages.error}
      columns={columns}
      getRowKey={(row) => row.id}
      actions={
        <SegmentedControl
          size="xs"
          aria-label="Message filter"
          value={filter}
          onChange={(value) => setFilter(value === 'messages' ? 'messages' : 'dead-letters')}
          data={[
            { value: 'messages', label: 'All' },
            { value: 'dead-letters', label: 'Failed' },
          ]}
        />
      }
    >
      {messages.data?.dropped ? (
        <Text c="red">
          {messages.data.dropped} events were dropped because the queue was full.
        </Text>
      ) : null}
    </Listing>
  )
}

function Attempts({ delivery: { endpointId, attempts, nextAttemptAt } }: { delivery: Delivery }): ReactNode {
  const { data: endpoints = [] } = useEndpoints()
  const lastAttempt = attempts.at(-1)
  return (
    <div style={{ overflowWrap: 'anywhere' }}>
      <Text>{endpoints.find(({ id }) => id === endpointId)?.url ?? 'a deleted endpoint'}</Text>
      <Text size="xs" c="dimmed">
        {attempts.length === 1 ? 'once' : `${attempts.length} times`}
        {lastAttempt ? `, last: ${lastAttempt.error ?? lastAttempt.statusCode ?? 'no response'}` : ''}
        {nextAttemptAt && attempts.length ? `, next attempt at ${new Date(nextAttemptAt).toLocaleTimeString()}` : ''}
      </Text>
    </div>
  )
}
