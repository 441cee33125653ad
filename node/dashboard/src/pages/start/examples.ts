// The first example for each client. node/tests/sdk/dashboard/examples.mjs copies them from the page and runs them.

export interface Example {
  name: string
  /** The command that installs the client. */
  install?: string
  fileName: string
  /** The program that runs the file. Without one, the example is pasted into a shell. */
  runner?: string
  code: (url: string, key: string) => string
}

/** The page opens with the first example, which uses the same SDK version as the README and the manual. */
export const EXAMPLES: Example[] = [
  {
    name: 'Python (SDK 0.x)',
    install: 'pip install "daytona<1"',
    fileName: 'hello.py',
    runner: 'python3',
    code: (url, key) => `from daytona import Daytona, DaytonaConfig

daytona = Daytona(DaytonaConfig(
    api_url="${url}",
    api_key="${key}",
))

sandbox = daytona.create()
print(sandbox.process.exec("echo Hello from $(uname)").result)
sandbox.delete()`,
  },
  {
    name: 'TypeScript',
    install: 'npm install @daytonaio/sdk@0',
    fileName: 'hello.mts',
    runner: 'npx tsx',
    code: (url, key) => `import { Daytona } from '@daytonaio/sdk'

const daytona = new Daytona({
  apiUrl: '${url}',
  apiKey: '${key}',
})

const sandbox = await daytona.create()
const { result } = await sandbox.process.executeCommand('echo Hello from $(uname)')
console.log(result)
await sandbox.delete()`,
  },
  {
    name: 'Python (SDK 2.x)',
    install: 'pip install "daytona>=2,<3"',
    fileName: 'hello.py',
    runner: 'python3',
    code: (url, key) => `import os

from daytona import Daytona, DaytonaConfig

os.environ["DAYTONA_V2_API_URL"] = "${url}/v2"
daytona = Daytona(DaytonaConfig(api_key="${key}")).v2

sandbox = daytona.create()
print(sandbox.exec("echo Hello from $(uname)").output)
sandbox.delete()`,
  },
  {
    name: 'Python (E2B)',
    install: 'pip install e2b',
    fileName: 'hello.py',
    runner: 'python3',
    code: (url, key) => `import os

from e2b import Sandbox

os.environ["E2B_API_KEY"] = "${key}"
os.environ["E2B_API_URL"] = "${new URL(url).origin}/e2b"
os.environ["E2B_SANDBOX_URL"] = "${new URL(url).origin}/e2b/sandbox"
os.environ["E2B_DOMAIN"] = "${new URL(url).hostname}"

with Sandbox.create("atoll-base") as sandbox:
    print(sandbox.commands.run("echo Hello from $(uname)").stdout)`,
  },
  {
    name: 'CLI',
    fileName: 'hello.sh',
    code: (url, key) => `export DAYTONA_API_URL="${url}"
export DAYTONA_API_KEY="${key}"

id=$(atoll sandbox create)
atoll sandbox exec "$id" 'echo Hello from $(uname)'
atoll sandbox delete "$id"`,
  },
]
