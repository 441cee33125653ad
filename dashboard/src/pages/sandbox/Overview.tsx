import { Anchor, Button, Card, Code, Group, SimpleGrid, Stack, Switch, Table, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, bodyOf, signedLink, toolbox } from '../../api/client'
import { useNodeNames } from '../../api/cluster'
import { CodeBlock } from '../../components/CodeBlock'
import { Failed, useAction } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'
import { decimal } from '../../format'
import { Forks } from './Forks'
import { Snapshots } from './Snapshots'

/** The lifetime of the preview URLs and SSH commands that this page creates. */
const LINK_SECONDS = 3600
const SSH_MINUTES = 60

export function Overview({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const nodeName = useNodeNames()
  const facts: [string, ReactNode][] = [
    ['ID', <Code key="id">{sandbox.id}</Code>],
    ['Location', `${sandbox.target} / ${nodeName(sandbox.runnerId ?? '')}`],
    ['Snapshot', sandbox.snapshot ?? '–'],
    ['Size', `${sandbox.cpu} CPU, ${sandbox.memory} GiB memory, ${sandbox.disk} GiB disk`],
    ['User', sandbox.user],
    ['Created', <RelativeTime key="made" at={sandbox.createdAt} />],
    ['Last used', <RelativeTime key="used" at={sandbox.lastActivityAt} />],
    ['Total usage', <Use key="use" sandbox={sandbox} />],
    ['Last checkpoint', <RelativeTime key="copied" at={sandbox.backupCreatedAt} />],
    ...(sandbox.lastFailover
      ? ([
          ['Last failover', <RelativeTime key="failover" at={sandbox.lastFailover.at} />],
          ['Checkpoint restored', <RelativeTime key="restored" at={sandbox.lastFailover.checkpointCreatedAt} />],
        ] as [string, ReactNode][])
      : []),
    ['Auto-stop after', sandbox.autoStopInterval ? `${sandbox.autoStopInterval} min` : 'Disabled'],
    ...(sandbox.parentId
      ? [['Forked from', <Anchor key="parent" component={Link} to={`/sandboxes/${sandbox.parentId}`}>{sandbox.parentId}</Anchor>] as [string, ReactNode]]
      : []),
    ['Labels', pairs(sandbox.labels)],
    ['Environment variables', pairs(sandbox.env)],
  ]
  return (
    <SimpleGrid cols={{ base: 1, lg: 2 }}>
      <Card p={0}>
        <Table variant="vertical" layout="fixed">
          <Table.Tbody>
            {facts.map(([name, value]) => (
              <Table.Tr key={name}>
                <Table.Th w={{ base: 130, sm: 190 }}>{name}</Table.Th>
                <Table.Td style={{ overflowWrap: 'anywhere' }}>{value}</Table.Td>
              </Table.Tr>
            ))}
          </Table.Tbody>
        </Table>
      </Card>
      <Stack>
        {sandbox.state === 'started' ? (
          <>
            <Ports sandbox={sandbox} />
            <Ssh sandbox={sandbox} />
          </>
        ) : null}
        <Forks sandbox={sandbox} />
        <Snapshots sandbox={sandbox} />
      </Stack>
    </SimpleGrid>
  )
}

/** Shows the total usage since creation. */
function Use({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const path = { organizationId: sandbox.organizationId, sandboxId: sandbox.id }
  const { data: periods = [] } = useQuery({
    queryKey: ['use', sandbox.id, sandbox.state],
    queryFn: () => bodyOf(api.GET('/organization/{organizationId}/sandbox/{sandboxId}/usage', { params: { path } })),
  })
  if (!periods.length) return '–'
  const hours = (amount: (period: (typeof periods)[number]) => number): string => {
    const sum = periods.reduce((all, period) => all + amount(period) * (Date.parse(period.endAt) - Date.parse(period.startAt)), 0)
    return decimal(sum / 3_600_000)
  }
  return `${hours((period) => period.cpu)} CPU-hours, ${hours((period) => period.ramGB)} GiB-hours of memory, ${hours((period) => period.diskGB)} of disk`
}

function pairs(of: Record<string, string>): ReactNode {
  const lines = Object.entries(of).map(([name, value]) => `${name}=${value}`)
  return lines.length ? <Text style={{ whiteSpace: 'pre-line' }}>{lines.join('\n')}</Text> : '–'
}

/** Lists the listening ports, each with a preview link. */
function Ports({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data, error } = useQuery({
    queryKey: ['ports', sandbox.id],
    queryFn: async () => (await (await toolbox(sandbox.id, '/port')).json()) as { ports: number[] },
    refetchInterval: 5_000,
  })
  const open = useAction(async (port: number) => {
    window.open(await signedLink(sandbox.id, port, LINK_SECONDS), '_blank', 'noopener')
  })
  const publish = useAction(
    (isPublic: boolean) =>
      api.POST('/sandbox/{sandboxIdOrName}/public/{isPublic}', { params: { path: { sandboxIdOrName: sandbox.id, isPublic } } }),
    'sandboxes',
  )
  return (
    <Panel title="Ports">
      <Failed error={error} />
      <Group gap="xs">
        {data?.ports.map((port) => (
          <Button key={port} variant="default" size="compact-sm" onClick={() => open.mutate(port)}>
            Open {port}
          </Button>
        ))}
        {data && !data.ports.length ? <Text c="dimmed">No listening ports.</Text> : null}
      </Group>
      <Switch
        label="Public: allow access without a credential"
        checked={sandbox.public}
        onChange={(event) => publish.mutate(event.currentTarget.checked)}
      />
    </Panel>
  )
}

function Ssh({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [command, setCommand] = useState<string>()
  const ask = useAction(async () => {
    const params = { path: { sandboxIdOrName: sandbox.id }, query: { expiresInMinutes: SSH_MINUTES } }
    setCommand((await bodyOf(api.POST('/sandbox/{sandboxIdOrName}/ssh-access', { params }))).sshCommand)
  })
  return (
    <Panel title="SSH">
      {command ? (
        <>
          <CodeBlock text={command} />
          <Text c="dimmed">
            Anyone with this command can connect for one hour.
          </Text>
        </>
      ) : (
        <Group>
          <Button variant="default" size="compact-sm" loading={ask.isPending} onClick={() => ask.mutate()}>
            Create SSH command
          </Button>
          <Text c="dimmed">
            This revokes the previous one.
          </Text>
        </Group>
      )}
    </Panel>
  )
}
