"""Which tags count as newer versions of a pinned one. The names follow those of popular images."""

import pytest

from engine.planning.upgrade.pins import newer_tags

NGINX = "latest stable 1 1.27 1.25.3 1.27.3 1.27.3-perl 1.25.3-alpine 1.27.2-alpine 1.27.3-alpine3.20 1.9.15"
TRAEFIK = "v2.10.7 v2.11.16 2.11.16 v3.2.3 3.2.3 v3.3.0-rc2 v3.0.0-beta5 v3.2.3-nanoserver-ltsc2022 munster"
JELLYFIN = "10.8.13 10.10.3 10.9.11 10.10.3.20241119-033909 2024122305 20230101.1-unstable 10.10.3-amd64"
QBITTORRENT = "4.6.7 5.0.3 20.04.1 2021.12.16 4.6.7-r0-ls356 5.0.3-r0-ls368 5.0.3-r0-ls99 version-5.0.3-r0 amd64-5.0.4"
HOME_ASSISTANT = "0.118.5 2024.1.6 2024.12.5 2025.1.0b3 2025.1.0.dev202412230227 2025.1.0 2025.1 stable"
WORDPRESS = "6.4.2-php8.1-apache 6.7.1-php8.1-apache 6.7.1-php8.3-apache 6.7.2-php8.3-fpm beta-6.8.0-RC1 cli-2.11.0"
SONARR = "4.0.9.2332 4.0.11.2680 4.0.11 4.0.11.2793-develop"


@pytest.mark.parametrize(
    ("tag", "tags", "newer"),
    [
        ("1.25.3", NGINX, "1.27.3"),
        ("1.25.3-alpine", NGINX, "1.27.2-alpine"),
        ("1.25.3-alpine3.18", NGINX, "1.27.3-alpine3.20"),
        ("1.27.3", NGINX, ""),
        ("1.25", NGINX, ""),
        ("v2.10.7", TRAEFIK, "v2.11.16 v3.2.3"),
        ("10.8.13", JELLYFIN, "10.10.3"),
        ("4.6.7", QBITTORRENT, "5.0.3"),
        ("4.6.7-r0-ls356", QBITTORRENT, "5.0.3-r0-ls368"),
        ("2024.1.6", HOME_ASSISTANT, "2024.12.5 2025.1.0"),
        ("6.4.2-php8.1-apache", WORDPRESS, "6.7.1-php8.1-apache"),
        ("4.0.9.2332", SONARR, "4.0.11.2680"),
        ("24.10.1", "24.10.1 25.04.1", "25.04.1"),
        ("16.4-alpine3.20", "16.6-alpine3.21 17.2-alpine3.21", ""),
        pytest.param("1.2.3", f"1.2.{'9' * 5000} 1.2.4\x1b[2J", "", id="invalid tags"),
    ],
)
def test_only_later_versions_of_the_same_scheme_are_newer(tag: str, tags: str, newer: str) -> None:
    assert newer_tags(tag, tags.split()) == tuple(newer.split())
