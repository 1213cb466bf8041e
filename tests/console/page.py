"""Drive the console through visible text and labels, waiting for each step."""

from contextlib import contextmanager
from functools import partial

from tests.support.polling import until

TIMEOUT_S = 90
ENTER, ESCAPE, TAB = "\ue007", "\ue00c", "\ue004"
_SELECT_ALL_AND_DELETE = "\ue009a\ue000\ue003"


wait_for = partial(until, timeout_s=TIMEOUT_S)


class Page:
    def __init__(self, browser):
        self.browser = browser
        self.script = browser.execute_script

    def open(self, node, route=""):
        self.browser.get(f"{node.url}/console/#/{route}")

    def open_as(self, node, token, route=""):
        """Open a page with a token, without the sign-in form."""
        self.browser.get(f"{node.url}/console/icon.svg")
        self.script("sessionStorage.setItem('sprawl.token', arguments[0])", token)
        self.open(node, route)

    @contextmanager
    def width(self, pixels):
        size = {"width": pixels, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        try:
            yield
        finally:
            self.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

    def overflowing(self):
        """Return the classes of the containers whose content is wider than they are."""
        return self.script("""
            return [document.documentElement, ...document.querySelectorAll(".card, .scroll")]
              .filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.className);
        """)

    def actions(self):
        """Return the labels of the visible buttons in the page's header."""
        script = "return [...document.querySelectorAll('.page-header button')]"
        return self.script(
            f"{script}.filter(e => e.checkVisibility()).map(e => e.innerText.trim())"
        )

    def requests(self):
        """Return the (URL, status) of every API request since the page was loaded."""
        return self.script("""
            return performance.getEntriesByType("resource").filter((e) => e.name.includes("/v1/"))
              .map((e) => [e.name, e.responseStatus]);
        """)

    def tab_to(self, label):
        """Press Tab until the control with this text or name has the focus."""
        script = "const e = document.activeElement; return e.name || e.innerText.trim()"
        for _ in range(60):
            if self.script(script) == label:
                return
            self.press(TAB)
        raise AssertionError(f"the Tab key does not reach {label}")

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map(e => e.innerText.trim())"
        return self.script(script, selector)

    def text(self):
        return "".join(self.texts("body"))

    def wait(self, condition):
        from selenium.common.exceptions import StaleElementReferenceException

        def attempt():
            try:
                return condition()
            except StaleElementReferenceException:
                return False

        return wait_for(attempt, self.text)

    def expect(self, text, selector="body"):
        self.wait(lambda: any(text in found for found in self.texts(selector)))

    def values(self):
        """Return the value column of a message table."""
        return self.texts("td.fill")

    def expect_values(self, values):
        self.wait(lambda: self.values() == values)

    def find(self, selector, text=None):
        """Wait for an element, inside the dialog if one is open."""
        script = """
            const [selector, text] = arguments;
            return [...(document.querySelector("dialog") ?? document).querySelectorAll(selector)]
              .find(e => text === null || e.innerText.trim() === text);
        """
        return self.wait(lambda: self.script(script, selector, text))

    def click(self, text, selector="a, button:enabled, option, td.fill"):
        self.wait(lambda: self.find(selector, text).click() or True)

    def fill(self, **values):
        for name, value in values.items():
            field = self.find(f"[name={name}]")
            # Unlike clear(), these keys cause an input event.
            field.send_keys(_SELECT_ALL_AND_DELETE + value)

    def choose(self, name, label):
        self.click(label, f"[name={name}] option")

    def expect_field_error(self, name, text):
        """Wait until the field has the focus and is described by an error that contains ``text``."""
        script = """
            const field = document.activeElement;
            const note = document.getElementById(field.getAttribute("aria-describedby"));
            return field.name === arguments[0] && field.ariaInvalid === "true" ? note.innerText : "";
        """
        self.wait(lambda: text in self.script(script, name))

    def submit(self, **values):
        """Complete the open dialog."""
        self.fill(**values)
        self.click(None, "button.primary:enabled")
        self.wait(lambda: not self.texts("dialog"))

    def press(self, keys):
        from selenium.webdriver import ActionChains

        ActionChains(self.browser).send_keys(keys).perform()

    def errors(self):
        """Return the exceptions and policy violations since the last call."""
        entries = self.browser.get_log("browser")
        return [
            e["message"] for e in entries if e["level"] == "SEVERE" and e["source"] != "network"
        ]
