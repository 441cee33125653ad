import { Anchor, Button, Card, Group, Stack, Tabs, Text, Title } from '@mantine/core'
import type { ReactNode } from 'react'

import { type Sandbox, api, bodyOf } from '../api/client'
import { useAction } from '../components/feedback'
import { useGo } from '../components/useGo'
import { Copied } from '../components/values'
import { apiKey } from '../session'
import { useOwnKey } from './ownKey'

const url = `${window.location.origin}/api`

function snippets(key: string): Record<string, string> {
  return {
    Python: `# pip install "daytona<1"
from daytona import Daytona, DaytonaConfig

daytona = Daytona(DaytonaConfig(
    api_url="${url}",
    api_key="${key}",
))
sandbox = daytona.create()
print(sandbox.process.exec("echo hello from $(hostname)").result)`,
    TypeScript: `// npm install @daytonaio/sdk
import { Daytona } from '@daytonaio/sdk'

const daytona = new Daytona({
  apiUrl: '${url}',
  apiKey: '${key}',
})
const sandbox = await daytona.create()
console.log((await sandbox.process.executeCommand('echo hello from $(hostname)')).result)`,
    'Command line': `export DAYTONA_API_URL=${url}
export DAYTONA_API_KEY=${key}
atoll sandbox create --name first
atoll sandbox exec first 'echo hello from $(hostname)'`,
  }
}

export function Start(): ReactNode {
  const go = useGo()
  const create = useAction(async () => {
    const sandbox = await bodyOf<Sandbox>(api.POST('/sandbox', { body: {} }))
    go(`/sandboxes/${sandbox.id}/terminal`)
  }, 'sandboxes')
  const { data: key } = useOwnKey()
  return (
    <Stack maw={820}>
      <Title order={2}>Get started</Title>
      <Card withBorder>
        <Group justify="space-between">
          <Text>A sandbox is an isolated Linux environment for running untrusted code.</Text>
          <Button onClick={() => create.mutate()} loading={create.isPending}>
            Create a sandbox and open its terminal
          </Button>
        </Group>
      </Card>
      <Title order={3}>From your own code</Title>
      <Text>
        The Daytona SDKs work unmodified. These examples use this cluster’s URL and{' '}
        {apiKey() ? `your key${key ? ` (${key.name})` : ''}` : 'a placeholder for a key, which you can create on the API keys page'}.
      </Text>
      <Tabs defaultValue="Python" keepMounted={false}>
        <Tabs.List>
          {Object.keys(snippets('')).map((name) => (
            <Tabs.Tab key={name} value={name}>
              {name}
            </Tabs.Tab>
          ))}
        </Tabs.List>
        {Object.entries(snippets(apiKey() ?? 'dtn_…')).map(([name, text]) => (
          <Tabs.Panel key={name} value={name} pt="sm">
            <Copied text={text} />
          </Tabs.Panel>
        ))}
      </Tabs>
      <Text c="dimmed">
        OpenAPI description: <Anchor href="/api/openapi.json">openapi.json</Anchor>
      </Text>
    </Stack>
  )
}
