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
    Python: `# pip install daytona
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
      <Title order={2}>First steps</Title>
      <Card withBorder>
        <Group justify="space-between">
          <Text>A sandbox is a small machine of its own for code that you don’t want on yours.</Text>
          <Button onClick={() => create.mutate()} loading={create.isPending}>
            Make a sandbox and open its terminal
          </Button>
        </Group>
      </Card>
      <Title order={3}>From your own code</Title>
      <Text>
        The public SDKs work as they are. These lines have this cluster’s address and{' '}
        {apiKey() ? `your key${key ? ` (${key.name})` : ''}` : 'a place for a key, which you can make on the page Keys'}.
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
        The API describes itself: <Anchor href="/api/openapi.json">openapi.json</Anchor>
      </Text>
    </Stack>
  )
}
