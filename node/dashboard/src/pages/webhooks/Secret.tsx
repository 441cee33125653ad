import { Button, Group, Modal, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { type WebhookEndpoint, api, unwrap } from '../../api/client'
import { CodeBlock } from '../../components/CodeBlock'
import { ConfirmButton, ErrorAlert, useAction } from '../../components/feedback'

interface SecretProps {
  endpoint: WebhookEndpoint
  opened: boolean
  onOpen: () => void
  onClose: () => void
}

/** Shows an endpoint's signing secret, which is fetched only when the dialog opens. */
export function Secret({ endpoint, opened, onOpen, onClose }: SecretProps): ReactNode {
  const params = { path: { organizationId: endpoint.organizationId, endpointId: endpoint.id } }
  const secret = useQuery({
    queryKey: ['webhook secret', endpoint.id],
    queryFn: () => unwrap(api.GET('/webhooks/organizations/{organizationId}/endpoints/{endpointId}/secret', { params })),
    enabled: opened,
    gcTime: 0,
  })
  const rotate = useAction(
    () => api.POST('/webhooks/organizations/{organizationId}/endpoints/{endpointId}/secret/rotate', { params }),
    'webhook secret',
  )
  const previousSecretExpiry = secret.data?.previousSignsUntil
  return (
    <>
      <Button size="compact-sm" variant="default" onClick={onOpen}>
        Secret
      </Button>
      <Modal opened={opened} onClose={onClose} title="Signing secret" size="lg">
        <Stack>
          <Text>
            Use this secret to verify the messages sent to {endpoint.url}, as{' '}
            <a href="https://www.standardwebhooks.com" rel="noreferrer" target="_blank">
              Standard Webhooks
            </a>{' '}
            specifies.
          </Text>
          {secret.data ? <CodeBlock text={secret.data.secret} /> : null}
          {previousSecretExpiry ? <Text>Until {new Date(previousSecretExpiry).toLocaleString()}, messages are also signed with the previous secret.</Text> : null}
          <ErrorAlert error={secret.error} />
          <Group justify="flex-end">
            <ConfirmButton
              label="Replace"
              message="Messages will be signed with both secrets for one day. Update your receiver before then."
              onConfirm={() => rotate.mutate()}
              loading={rotate.isPending}
            />
          </Group>
        </Stack>
      </Modal>
    </>
  )
}
