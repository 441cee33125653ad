// Follows the colour scheme chosen in the dashboard. This script blocks rendering, so the page does not flash.
function applyColorScheme() {
  const scheme = localStorage.getItem('mantine-color-scheme-value')
  document.documentElement.style.colorScheme = ['light', 'dark'].includes(scheme) ? scheme : ''
}

applyColorScheme()
addEventListener('storage', applyColorScheme)
