import { Button, Checkbox, Code, Group, NativeSelect, Stack, Text, TextInput, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Repeat } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type Sandbox, type Service, type ServiceSpec, api, unwrap } from '../../api/client'
import { Dialog, type FormValues } from '../../components/Dialog'
import { ConfirmButton, ErrorAlert, useAction, useSubmit } from '../../components/feedback'
import { type Column, Listing } from '../../components/Listing'
import { PairFields, parsePairs } from '../../components/PairFields'
import { StateBadge } from '../../components/values'
import { pluralize } from '../../format'
import { LogOutput } from './Logs'

const POLL_INTERVAL_MS = 3_000
const RESTART_POLICIES = ['always', 'on-failure', 'never'] as const

/** The list reports an ignored file under its path, which is not a service's name. */
const isIgnoredFile = (name: string): boolean => name.startsWith('/')

/** Lists and manages the sandbox's services, and shows their output. */
export function Services({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const services = useQuery({
    queryKey: ['services', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/services', { params: { path: { sandboxIdOrName: sandbox.id } } })),
    refetchInterval: POLL_INTERVAL_MS,
  })
  const path = { sandboxIdOrName: sandbox.id }
  const set = useSubmit(
    ({ name = '', ...fields }: FormValues) => api.PUT('/sandbox/{sandboxIdOrName}/services/{name}', { params: { path: { ...path, name } }, body: parseSpec(fields) }),
    'services',
  )
  const restart = useAction((name: string) => api.POST('/sandbox/{sandboxIdOrName}/services/{name}/restart', { params: { path: { ...path, name } } }), 'services')
  const remove = useAction((name: string) => api.DELETE('/sandbox/{sandboxIdOrName}/services/{name}', { params: { path: { ...path, name } } }), 'services')
  const columns: Column<Service>[] = [
    { name: 'Name', render: (row) => row.name },
    { name: 'State', render: (row) => <State service={row} /> },
    { name: 'Command', render: (row) => (row.spec ? <Code>{row.spec.command}</Code> : <Text>{row.error}</Text>) },
    { name: 'Port', render: (row) => row.spec?.port ?? '–' },
    { name: 'Restarts', render: (row) => row.restarts },
    { name: 'Source', render: (row) => (row.source === 'api' ? 'API' : 'File') },
    {
      name: '',
      render: ({ name, source }) => (
        <>
          <Button size="compact-sm" variant="default" disabled={isIgnoredFile(name)} loading={restart.isPending && restart.variables === name} onClick={() => restart.mutate(name)}>
            Restart
          </Button>{' '}
          {source === 'api' ? <ConfirmButton label="Remove" message={`This stops ${name} and discards its log.`} onConfirm={() => remove.mutate(name)} /> : null}
        </>
      ),
    },
  ]
  const names = services.data?.map(({ name }) => name).filter((name) => !isIgnoredFile(name)) ?? []
  return (
    <Stack>
      <Listing
        title="Services"
        order={3}
        description="A service restarts when it exits, and returns after the sandbox starts, moves or fails over."
        emptyMessage="No services yet. Add one to keep a web server or worker running."
        EmptyIcon={Repeat}
        rows={services.data}
        error={services.error}
        columns={columns}
        getRowKey={(row) => row.name}
        actions={<NewService onSubmit={set} />}
      />
      {names.length ? <ServiceLog sandboxId={sandbox.id} names={names} /> : null}
    </Stack>
  )
}

function State({ service: { state, error, oomKills, spec } }: { service: Service }): ReactNode {
  return (
    <>
      <StateBadge state={state} />
      {oomKills ? <Text c="red">{pluralize(oomKills, 'OOM kill')}</Text> : null}
      {spec && error ? <Text size="xs" c="dimmed" maw={320} style={{ whiteSpace: 'normal' }}>{error}</Text> : null}
    </>
  )
}

function NewService({ onSubmit }: { onSubmit: (fields: FormValues) => Promise<unknown> }): ReactNode {
  return (
    <Dialog label="New service" onSubmit={onSubmit}>
      <TextInput name="name" label="Name" description="Lowercase letters, digits, - and _. Replaces a service with the same name." pattern="[a-z0-9][a-z0-9_\-]*" required data-autofocus />
      <Textarea name="command" label="Command" placeholder="python3 -m http.server 8000" required />
      <Group grow>
        <TextInput name="port" label="Port" type="number" min={1} max={65535} />
        <NativeSelect name="restart" label="Restart policy" data={RESTART_POLICIES} />
      </Group>
      <Group grow>
        <TextInput name="cwd" label="Working directory" />
        <TextInput name="user" label="User" />
      </Group>
      <TextInput name="readyCommand" label="Readiness command" description="Exits with 0 once the service is ready." />
      <PairFields title="Environment variables" itemName="variable" keyField={{ label: 'Variable' }} valueField={{ label: 'Value' }} />
    </Dialog>
  )
}

function parseSpec(fields: FormValues): ServiceSpec {
  const { command = '', cwd, user, readyCommand, port, restart } = fields
  return {
    command,
    cwd,
    user,
    readyCommand,
    port: port ? Number(port) : undefined,
    restart: RESTART_POLICIES.find((policy) => policy === restart),
    env: Object.fromEntries(parsePairs(fields, 'variable')),
  }
}

function ServiceLog({ sandboxId, names }: { sandboxId: string; names: string[] }): ReactNode {
  const [selected, setSelected] = useState('')
  const [timestamps, setTimestamps] = useState(false)
  const name = names.includes(selected) ? selected : (names[0] ?? '')
  const log = useQuery({
    queryKey: ['service-log', sandboxId, name, timestamps],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/services/{name}/logs', { params: { path: { sandboxIdOrName: sandboxId, name }, query: { timestamps } } })),
    refetchInterval: POLL_INTERVAL_MS,
  })
  return (
    <>
      <NativeSelect label="Log" data={names} value={name} onChange={(event) => setSelected(event.currentTarget.value)} />
      <Checkbox label="Timestamps" checked={timestamps} onChange={(event) => setTimestamps(event.currentTarget.checked)} />
      <ErrorAlert error={log.error} />
      <LogOutput text={log.data?.text} />
    </>
  )
}
