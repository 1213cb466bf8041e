"""The console without a mouse, and the contrast of its filters, in Chromium."""

import pytest

from tests.console.page import ENTER, ESCAPE

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

# A canvas converts any CSS color to sRGB.
CONTRAST = """
    const context = new OffscreenCanvas(1, 1).getContext("2d", {willReadFrequently: true});
    function luminance(color) {
      context.fillStyle = color;
      context.fillRect(0, 0, 1, 1);
      const [r, g, b] = [...context.getImageData(0, 0, 1, 1).data].map((value) => value / 255)
        .map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4));
      return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
    }
    const text = luminance(getComputedStyle(arguments[0]).color);
    const background = luminance(getComputedStyle(arguments[0].parentElement).backgroundColor);
    return Math.max(text / background, background / text);
"""


def activate(page, label):
    page.find("a, button", label)
    page.tab_to(label)
    page.press(ENTER)


def test_a_queue_is_created_repaired_and_deleted_with_the_keyboard(page, node, api):
    api.publish("typed", ["job"])
    page.open(node)
    page.expect("Overview", "h1")
    page.press("gs")
    activate(page, "Create subscription")
    for name in ("name", "topics"):
        page.tab_to(name)
        page.press("typed")
    page.press(ENTER)
    page.expect("typed", "h1")

    api.dead_letter("typed", 1)
    activate(page, "Dead letters")
    page.expect_values(["job"])
    page.press("j" + ENTER)
    activate(page, "Redrive message")
    page.find("button.primary")
    page.press(ESCAPE)
    page.wait(lambda: page.texts(":focus") == ["Redrive message"] and not page.texts("dialog"))
    page.press(ENTER)
    page.find("button.primary")
    activate(page, "Redrive message")
    page.expect("No dead letters")

    activate(page, "Delete")
    page.tab_to("confirm")
    page.press("typed")
    # Enter has no effect until the preview has loaded.
    page.find("button.primary:enabled")
    page.press(ENTER)
    page.expect("No subscriptions yet")


def test_the_state_filter_has_enough_contrast_in_both_themes(page, node):
    page.open(node, "batches")
    for theme in ("Dark theme", "Light theme"):
        page.click(theme)
        assert page.script(CONTRAST, page.find(".segments [aria-pressed=false]")) >= 4.5
