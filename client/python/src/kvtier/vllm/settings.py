"""The connector's settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvtier._integration.pinning import PinSettings
from kvtier._integration.settings import CommonSettings, Options, reject_misplaced
from kvtier._integration.trust import RequestSettings

if TYPE_CHECKING:
    from vllm.config import VllmConfig


@dataclass(frozen=True)
class Settings:
    """The keys of kv_connector_extra_config, and the engine's role. See docs/reference/vllm.md."""

    role: str
    common: CommonSettings
    derives_timeout: bool  # fetch_timeout is unset, so the connector decides how long a load may take
    handover_timeout: float
    load_mode: str
    in_place_tier: str
    max_borrowed_bytes: int  # per worker
    pinning: PinSettings
    reshard: bool
    spot_check: str
    check_nan: bool
    save_replies: bool
    allow_untested_version: bool
    fail_on_untested_version: bool
    engine_url: str  # empty if the engine does not register for routing
    requests: RequestSettings

    @classmethod
    def from_config(cls, vllm_config: VllmConfig) -> Settings:
        """Parse the settings. Raises InvalidError for an unknown key or an invalid value."""
        transfer = vllm_config.kv_transfer_config
        options = Options(transfer.kv_connector_extra_config or {}, "kv_connector_extra_config", prefix="kvtier.")
        on_cpu = vllm_config.device_config.device_type == "cpu"
        settings = cls(
            role=transfer.kv_role,
            common=CommonSettings.parse(options),
            derives_timeout=not options.is_set("fetch_timeout"),
            handover_timeout=options.number("handover_timeout", 5.0),
            load_mode=options.choice("load_mode", ("auto", "in_place", "copy")),
            in_place_tier=options.choice("in_place_tier", ("ram", "hbm") if on_cpu else ("hbm",)),
            max_borrowed_bytes=int(options.number("max_borrowed_bytes", 4 << 30)),
            pinning=PinSettings.parse(options),
            reshard=options.choice("reshard", (True, False)),
            spot_check=options.choice("spot_check", ("enforce", "report", "off")),
            check_nan=options.choice("check_nan", (True, False)),
            save_replies=options.choice("save_replies", (True, False)),
            allow_untested_version=options.choice("allow_untested_version", (False, True)),
            fail_on_untested_version=options.choice("fail_on_untested_version", (False, True)),
            engine_url=options.engine_url(),
            requests=RequestSettings.parse(options),
        )
        options.reject_unknown()
        return settings


def check_placement(vllm_config: VllmConfig) -> None:
    """Raise InvalidError if an engine's own configuration has one of kvtier's keys where no adapter would see it."""
    right_place = "the kv_connector_extra_config of kvtier's connector, or without the prefix to KvtierTier's entry"
    reject_misplaced(getattr(vllm_config, "additional_config", None), "--additional-config", right_place)

    connectors = [vars(vllm_config.kv_transfer_config)]
    while connectors:
        connector = connectors.pop()
        name, extra = connector.get("kv_connector"), connector.get("kv_connector_extra_config") or {}
        if name == "MultiConnector":
            connectors += extra.get("connectors", [])

        # A class from another module may be derived from one of kvtier's connectors.
        is_built_in = connector.get("kv_connector_module_path") in (None, "kvtier.vllm_tier")
        if is_built_in and "kvtier" not in str(name).lower():
            reject_misplaced(extra, f"the kv_connector_extra_config of {name}", right_place)
