"""Firefox and WebKitGTK as Debian ships them. Playwright drives only its own builds of those."""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.common import exceptions
from selenium.webdriver.remote.client_config import ClientConfig
from selenium.webdriver.remote.remote_connection import RemoteConnection

from support.ports import free_port
from support.waiting import LIMIT, eventually

# No requests but those of the pages. geckodriver itself turns off updates and telemetry.
_FIREFOX_PREFERENCES = {
    "app.normandy.enabled": False,
    "browser.newtabpage.enabled": False,
    "browser.region.network.url": "",
    "browser.topsites.contile.enabled": False,
    "dom.push.connection.enabled": False,
    "extensions.systemAddon.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.forceResolve": "127.0.0.1",
    "network.trr.mode": 5,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
}

# What a driver raises while a page loads, or a live region is replaced.
_NOT_READY = (
    exceptions.ElementClickInterceptedException,
    exceptions.ElementNotInteractableException,
    exceptions.NoSuchElementException,
    exceptions.StaleElementReferenceException,
)
_FIND = """const [selector, text] = arguments;
const isVisible = (each) => (each.closest("select") ?? each).checkVisibility();
const matches = (each) => isVisible(each) && each.textContent.includes(text);
if (document.readyState !== "complete") return null;
return [...document.querySelectorAll(selector)].find(matches);"""


class User:
    """Drives a browser. Each action waits for a visible element that has the text."""

    def __init__(self, driver):
        self.driver = driver

    def open(self, url):
        self.driver.get(url)

    def evaluate(self, expression, *arguments):
        return self.driver.execute_script(f"return {expression}", *arguments)

    def cookies(self):
        """Return the page's cookies. Firefox sometimes lists a deleted one, empty and expired."""
        return [cookie for cookie in self.driver.get_cookies() if cookie["value"]]

    def sees(self, selector, text=""):
        self._act(selector, text, lambda _element: None)

    def click(self, selector, text=""):
        self._act(selector, text, lambda element: element.click())

    def type(self, selector, keys):
        self.click(selector)  # in a frame, WebKit gives no focus without a click
        self._act(selector, "", lambda element: element.send_keys(keys))

    def enter_frame(self):
        self._act("iframe", "", self.driver.switch_to.frame)

    def _act(self, selector, text, action):
        errors = []

        def attempt():
            try:
                if element := self.driver.execute_script(_FIND, selector, text):
                    action(element)
                    return True
            except _NOT_READY as error:
                errors.append(error)
            return False

        try:
            eventually(attempt)
        except AssertionError:
            page = self.evaluate("`${location}: ${document.body.innerText}`")
            pytest.fail(f"No usable {selector} with {text!r} {errors[-1:]} at {page!r}")


def _find(program):
    folders = [os.environ["PATH"], str(Path(sys.prefix) / "browsers/bin")]
    found = shutil.which(program, path=os.pathsep.join(folders))
    if found is None:
        pytest.fail(f"There is no {program} on this machine: run make test-browsers")
    return found


@contextmanager
def running(argv, **options):
    with subprocess.Popen(argv, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def _session(argv, options, home, **environ):
    """Start a driver and its browser. Selenium's own launcher may download programs."""
    port = free_port()
    argv = [*argv, "--host=127.0.0.1", f"--port={port}"]
    environ |= {"PATH": os.environ["PATH"], "HOME": str(home), "TZ": "Asia/Tokyo"}
    options.accept_insecure_certs = True
    options.timeouts = {"pageLoad": int(LIMIT * 1000), "script": int(LIMIT * 1000)}
    with (home / "log").open("w") as log, running(argv, env=environ, stdout=log, stderr=log):
        eventually(lambda: is_listening(port))
        config = ClientConfig(f"http://127.0.0.1:{port}", timeout=2 * LIMIT)
        with webdriver.Remote(RemoteConnection(client_config=config), options=options) as driver:
            driver.set_window_size(1280, 900)
            yield User(driver)


def firefox(home, proxy):
    options = webdriver.FirefoxOptions()
    options.binary_location = _find("firefox-esr")
    options.add_argument("--headless")
    options.preferences.update(_FIREFOX_PREFERENCES)
    options.set_capability("proxy", {"proxyType": "manual", "sslProxy": proxy})
    argv = [_find("geckodriver"), "--websocket-port=0"]
    # Without this variable, Firefox ignores services.settings.server.
    return _session(argv, options, home, MOZ_REMOTE_SETTINGS_DEVTOOLS="1")


@contextmanager
def webkit(home, proxy):
    """Start WebKit's MiniBrowser, which has no background requests, and needs a display."""
    argv = [_find("Xvfb"), "-displayfd", "1", "-nolisten", "tcp", "-screen", "0", "1400x1000x24"]
    with running(argv, stdout=subprocess.PIPE, text=True) as display:
        environ = {
            "DISPLAY": f":{display.stdout.readline().strip()}",
            "NO_AT_BRIDGE": "1",
            "https_proxy": f"http://{proxy}",  # with sslProxy, it would speak TLS to the proxy
            "WEBKIT_DISABLE_COMPOSITING_MODE": "1",  # emulating a graphics card is slow
        }
        options = webdriver.WebKitGTKOptions()
        with _session([_find("WebKitWebDriver")], options, home, **environ) as user:
            yield user
