import { Alert, Anchor, Breadcrumbs, Button, Group, Loader, Stack, Tabs, Text, TextInput, Title } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, Suspense, lazy } from 'react'
import { Link, useNavigate, useParams } from 'react-router'

import { type Sandbox, api, bodyOf } from '../../api/client'
import { Dialog } from '../../components/Dialog'
import { Confirm, Failed, useAction } from '../../components/feedback'
import { useGo } from '../../components/useGo'
import { State } from '../../components/values'
import { Desktop } from './Desktop'
import { Files } from './Files'
import { Logs } from './Logs'
import { Overview } from './Overview'
import { Usage } from './Usage'

// The terminal is loaded lazily, because it is as large as the rest of the bundle.
const Terminal = lazy(() => import('./Terminal'))

const VIEWS: Record<string, { name: string; show: (sandbox: Sandbox) => ReactNode }> = {
  overview: { name: 'Overview', show: (sandbox) => <Overview sandbox={sandbox} /> },
  terminal: { name: 'Terminal', show: (sandbox) => <Terminal sandbox={sandbox} /> },
  files: { name: 'Files', show: (sandbox) => <Files sandbox={sandbox} /> },
  logs: { name: 'Logs', show: (sandbox) => <Logs sandbox={sandbox} /> },
  desktop: { name: 'Desktop', show: (sandbox) => <Desktop sandbox={sandbox} /> },
  usage: { name: 'Usage', show: (sandbox) => <Usage sandbox={sandbox} /> },
}

export function SandboxPage(): ReactNode {
  const { id = '', view = 'overview' } = useParams()
  const navigate = useNavigate()
  const { data: sandbox, error } = useQuery({
    queryKey: ['sandboxes', 'one', id],
    queryFn: () => bodyOf(api.GET('/sandbox/{sandboxIdOrName}', { params: { path: { sandboxIdOrName: id } } })),
  })
  // A sandbox keeps running while its disk is captured.
  const runs = sandbox?.desiredState === 'started' && ['started', 'snapshotting', 'forking', 'resizing'].includes(sandbox.state)
  return (
    <Stack>
      <Breadcrumbs>
        <Anchor component={Link} to="/sandboxes">
          Sandboxes
        </Anchor>
        <Text>{sandbox?.name ?? id}</Text>
      </Breadcrumbs>
      <Failed error={error} />
      {sandbox ? (
        <>
          <Group justify="space-between">
            <Group>
              <Title order={2}>{sandbox.name}</Title>
              <State state={sandbox.state} reason={sandbox.errorReason} />
            </Group>
            <Actions sandbox={sandbox} />
          </Group>
          {sandbox.errorReason ? <Text c="red">{sandbox.errorReason}</Text> : null}
          {sandbox.backupErrorReason ? (
            <Alert color="red" title="Checkpoints are failing" style={{ overflowWrap: 'anywhere' }}>
              Recent changes exist on one node only. Reason: {sandbox.backupErrorReason}
            </Alert>
          ) : null}
          <Tabs value={view} onChange={(next) => void navigate(`/sandboxes/${id}/${next}`)} keepMounted={false}>
            <Tabs.List>
              {Object.entries(VIEWS).map(([path, { name }]) => (
                <Tabs.Tab key={path} value={path}>
                  {name}
                </Tabs.Tab>
              ))}
            </Tabs.List>
            {Object.entries(VIEWS).map(([path, { show }]) => (
              <Tabs.Panel key={path} value={path} pt="md">
                {runs || path === 'overview' ? (
                  <Suspense fallback={<Loader />}>{show(sandbox)}</Suspense>
                ) : (
                  <Text c="dimmed">
                    The sandbox is {sandbox.state.replaceAll('_', ' ')}.{' '}
                    {STARTABLE_STATES.includes(sandbox.state) ? 'Start it to use this tab.' : 'This tab is available only while it is running.'}
                  </Text>
                )}
              </Tabs.Panel>
            ))}
          </Tabs>
        </>
      ) : error ? null : (
        <Loader />
      )}
    </Stack>
  )
}

const STARTABLE_STATES = ['stopped', 'paused', 'archived']

function Actions({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const go = useGo()
  const params = { params: { path: { sandboxIdOrName: sandbox.id } } }
  const start = useAction(() => api.POST('/sandbox/{sandboxIdOrName}/start', params), 'sandboxes')
  const stop = useAction(() => api.POST('/sandbox/{sandboxIdOrName}/stop', params), 'sandboxes')
  const pause = useAction(() => api.POST('/sandbox/{sandboxIdOrName}/pause', params), 'sandboxes')
  const recover = useAction(() => api.POST('/sandbox/{sandboxIdOrName}/recover', params), 'sandboxes')
  const archive = useAction(() => api.POST('/sandbox/{sandboxIdOrName}/archive', params), 'sandboxes')
  const remove = useAction(async () => {
    await api.DELETE('/sandbox/{sandboxIdOrName}', params)
    go('/sandboxes')
  }, 'sandboxes')
  const fork = async ({ name }: Record<string, string>): Promise<void> => {
    const made = await bodyOf(api.POST('/sandbox/{sandboxIdOrName}/fork', { ...params, body: { name } }))
    go(`/sandboxes/${made.id}`)
  }
  const snapshot = async ({ name = '' }: Record<string, string>): Promise<void> => {
    await api.POST('/sandbox/{sandboxIdOrName}/snapshot', { ...params, body: { name } })
    go('/snapshots')
  }
  const actions = [
    { name: 'Start', action: start, fits: STARTABLE_STATES.includes(sandbox.state) },
    { name: 'Stop', action: stop, fits: ['started', 'paused'].includes(sandbox.state) },
    { name: 'Pause', action: pause, fits: sandbox.state === 'started' },
    { name: 'Archive', action: archive, fits: sandbox.state === 'stopped' },
    { name: 'Recover', action: recover, fits: sandbox.recoverable === true },
  ]
  return (
    <Group gap="xs">
      {actions
        .filter(({ fits }) => fits)
        .map(({ name, action }) => (
          <Button key={name} size="compact-sm" variant="light" loading={action.isPending} onClick={() => action.mutate()}>
            {name}
          </Button>
        ))}
      <Dialog label="Fork" action="Fork" variant="light" onSubmit={fork}>
        <TextInput name="name" label="Fork name" placeholder="Defaults to the ID" data-autofocus />
      </Dialog>
      <Dialog label="Snapshot" action="Create" variant="light" onSubmit={snapshot}>
        <TextInput name="name" label="Name" description="Sandboxes created from the snapshot start with this sandbox’s files." required data-autofocus />
      </Dialog>
      <Confirm
        label="Delete"
        question={`This permanently deletes ${sandbox.name} and its files.`}
        loading={remove.isPending}
        onConfirm={() => remove.mutate()}
      />
    </Group>
  )
}
