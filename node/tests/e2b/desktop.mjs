// Opens the URL of a desktop stream in a real browser, and waits for the desktop's picture.
import { PATIENCE, newPage, play } from '../sdk/chromium.mjs'

await play(async () => {
  const page = await newPage((response) => response.url().endsWith('/package.json'))
  // The browser does not know the test cluster's CA.
  const session = await page.createCDPSession()
  await session.send('Security.setIgnoreCertificateErrors', { ignore: true })
  await page.goto(process.argv[2], PATIENCE)
  await page.waitForFunction(() => {
    const canvas = document.querySelector('.noVNC_connected #noVNC_container canvas')
    if (canvas?.width !== 800) return false
    const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height)
    return new Set(new Uint32Array(data.buffer)).size > 50
  }, PATIENCE)
})
