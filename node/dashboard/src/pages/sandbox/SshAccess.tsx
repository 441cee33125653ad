// Creates, lists and revokes a sandbox's SSH tokens.

import { Button, Code, Group, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Sandbox, type SshToken, api, isForbidden, unwrap } from '../../api/client'
import { CodeBlock } from '../../components/CodeBlock'
import { type Column, DataTable } from '../../components/DataTable'
import { ConfirmButton, ErrorAlert, useAction } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'

const TTL_MINUTES = 60
const POLL_INTERVAL_MS = 10_000
const SHORT_ID_LENGTH = 8

export function SshAccess({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const path = { sandboxIdOrName: sandbox.id }
  const [created, setCreated] = useState<{ id: string; sshCommand: string }>()
  const { data: tokens = [], error } = useQuery({
    queryKey: ['ssh-tokens', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/ssh-access', { params: { path } })),
    refetchInterval: POLL_INTERVAL_MS,
  })
  const create = useAction(async () => {
    const query = { expiresInMinutes: TTL_MINUTES, concurrent: true }
    setCreated(await unwrap(api.POST('/sandbox/{sandboxIdOrName}/ssh-access', { params: { path, query } })))
  }, 'ssh-tokens')
  const revoke = useAction(async (tokenId: string) => {
    await api.DELETE('/sandbox/{sandboxIdOrName}/ssh-access/{tokenId}', { params: { path: { ...path, tokenId } } })
    setCreated((shown) => (shown?.id === tokenId ? undefined : shown))
  }, 'ssh-tokens')
  const isStarted = sandbox.state === 'started'
  // A stopped sandbox keeps its tokens, so they must stay revocable.
  if (isForbidden(error) || !(isStarted || tokens.length)) return null

  const columns: Column<SshToken>[] = [
    { name: 'ID', render: ({ id }) => <Code title={id}>{id.slice(0, SHORT_ID_LENGTH)}</Code> },
    { name: 'Created by', render: ({ createdBy }) => createdBy ?? '–' },
    { name: 'Expires', render: ({ expiresAt }) => <RelativeTime timestamp={expiresAt} /> },
    { name: '', render: ({ id }) => <ConfirmButton label="Revoke" message="This closes the SSH sessions that use the token." onConfirm={() => revoke.mutate(id)} /> },
  ]
  const createButton = (
    <Button variant="default" size="compact-sm" loading={create.isPending} onClick={() => create.mutate()}>
      Create SSH command
    </Button>
  )
  return (
    <Panel title="SSH">
      <ErrorAlert error={error} />
      {isStarted ? <Group>{createButton}</Group> : null}
      {created ? (
        <>
          <CodeBlock text={created.sshCommand} />
          <Text c="dimmed">Anyone with this command can connect for one hour, unless you revoke its token.</Text>
        </>
      ) : null}
      {tokens.length ? <DataTable title="SSH tokens" rows={tokens} columns={columns} getRowKey={({ id }) => id} /> : null}
    </Panel>
  )
}
