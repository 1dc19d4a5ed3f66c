"""The company's logo and colour in the portal."""

from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from fencepost.settings import Settings

_BLACK = "#000000"
_WHITE = "#ffffff"
# Of app.css's backgrounds in the light and the dark theme, these two give text the least contrast.
_LIGHT_PANEL_COLOUR = "#f4f5f7"
_DARK_PANEL_COLOUR = "#1b2029"
# The largest share of the accent colour that app.css mixes into a background.
_MAX_BACKGROUND_TINT_FRACTION: Final = 0.12
_MIN_CONTRAST_RATIO: Final = 4.6  # WCAG AA's contrast ratio of 4.5, plus a margin for rounding


def branded_static_files(settings: Settings) -> dict[str, bytes]:
    """Return the static files that the settings add, by name."""
    files = {}
    if settings.portal_accent:
        files["accent.css"] = _brand_stylesheet(settings.portal_accent).encode()
    if settings.portal_logo and not external_logo_url_origin(settings):
        files[logo_file_name(settings)] = Path(settings.portal_logo).read_bytes()
    return files


def logo_file_name(settings: Settings) -> str:
    """Return the logo's name among the static files."""
    return "logo" + Path(settings.portal_logo).suffix.lower()


def external_logo_url_origin(settings: Settings) -> str | None:
    """Return the origin of a logo that is served elsewhere."""
    logo = settings.portal_logo
    return f"https://{urlsplit(logo).netloc}" if "://" in logo else None


def contrast_ratio(first_colour: str, second_colour: str) -> float:
    """Return the WCAG 2 contrast ratio of two ``#rrggbb`` colours."""
    darker, lighter = sorted(map(_luminance, (first_colour, second_colour)))
    return (lighter + 0.05) / (darker + 0.05)


def _brand_stylesheet(brand: str) -> str:
    """Return CSS that gives buttons the brand colour, and text its nearest readable shade."""
    is_white_readable = contrast_ratio(brand, _WHITE) >= min(
        _MIN_CONTRAST_RATIO, contrast_ratio(brand, _BLACK)
    )
    label = _WHITE if is_white_readable else _BLACK
    light = _nearest_readable_shade(brand, _LIGHT_PANEL_COLOUR, _BLACK)
    dark = _nearest_readable_shade(brand, _DARK_PANEL_COLOUR, _WHITE)
    return f":root{{--brand:{brand};--on-brand:{label};--accent:light-dark({light},{dark})}}\n"


def _nearest_readable_shade(colour: str, background: str, towards: str) -> str:
    shades = (_mix_colours(colour, towards, percent / 100) for percent in range(101))
    return next(
        each
        for each in shades
        if contrast_ratio(each, _mix_colours(background, each, _MAX_BACKGROUND_TINT_FRACTION))
        >= _MIN_CONTRAST_RATIO
    )


def _mix_colours(base: str, added: str, share: float) -> str:
    channels = zip(bytes.fromhex(base[1:]), bytes.fromhex(added[1:]), strict=True)
    return "#" + bytes(round(a + (b - a) * share) for a, b in channels).hex()


def _luminance(colour: str) -> float:
    red, green, blue = (_srgb_to_linear(byte / 255) for byte in bytes.fromhex(colour[1:]))
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _srgb_to_linear(value: float) -> float:
    if value <= 0.04045:  # noqa: PLR2004
        return value / 12.92
    return float(((value + 0.055) / 1.055) ** 2.4)
