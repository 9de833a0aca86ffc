"""The services of a Compose file, as the clients of upgrades and backups describe them."""

import msgspec


class WantedMount(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A volume or a bind of a service.

    Attributes:
        source: The name of the volume or the path on the host; "" for an anonymous volume.
        driver: The driver with which Compose would create the volume.
        options: The options with which it would.
    """

    source: str = ""
    is_writable: bool = True
    driver: str = ""
    options: dict[str, str] = {}


class WantedService(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A service as the Compose file has it.

    Attributes:
        hash: The label `config-hash` that its containers would get; "" if that cannot be known before `up`.
        replicas: The number of its containers; 0 for a service with a `provider`, which Compose runs outside the
            engine.
        mounted_images: The sources of its mounts of the type `image`.
        hook_images: The image of each of its `pre_start` hooks.
        has_hooks: It has a hook of any kind.
        mounts: Its volumes and binds, by their paths in the container.
        helper_mounts: The mounts of its hooks, with their paths. The first service also has those of `jobs`.
        files: The SHA-256 of each config and secret that Compose copies into its containers, by their paths.
        networks: The keys of its networks in the file.
        depends_on: The condition for each service that it depends on, such as `service_healthy`.
        shares_with: The services whose namespaces or volumes it uses. Compose replaces it together with them.
        has_volumes_from: It also gets the volumes of another container.
        restarts_with: The services on which it depends with `restart: true`.
        labels: Its labels that begin with `ishmael.`.
        refreshed: The names of the service's images that `docker compose pull` always pulls.
        required: The names of the service's images that are pulled only if they are missing.
    """

    hash: str = ""
    image: str = ""
    replicas: int = 1
    mounted_images: tuple[str, ...] = ()
    hook_images: tuple[str, ...] = ()
    has_hooks: bool = False
    mounts: dict[str, WantedMount] = {}
    helper_mounts: tuple[tuple[str, WantedMount], ...] = ()
    files: dict[str, str] = {}
    networks: tuple[str, ...] = ()
    depends_on: dict[str, str] = {}
    shares_with: tuple[str, ...] = ()
    has_volumes_from: bool = False
    restarts_with: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    refreshed: tuple[str, ...] = ()
    required: tuple[str, ...] = ()

    @property
    def images(self) -> set[str]:
        return {self.image, *self.mounted_images, *self.hook_images} if self.replicas else set()
