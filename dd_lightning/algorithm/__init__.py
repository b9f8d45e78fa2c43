"""The arithmetic of Decoupled DiLoCo: pure functions on tensors, which need torch alone."""

from typing import Any

import lazy_loader

_find, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "checks": [
            "CODECS",
            "DEFAULT_AVERAGE_PATTERN",
            "FRAGMENTERS",
            "MERGE_RULES",
            "WEIGHTS",
            "build",
            "check_choice",
            "check_kind",
            "check_number",
            "import_class",
            "refuse",
            "resolve",
            "wants_traceback",
        ],
        "codecs": [
            "BFloat16Codec",
            "Codec",
            "InPieces",
            "Int4Codec",
            "Int8Codec",
            "NoCodec",
            "Opened",
            "dtype_from_name",
            "dtype_name",
        ],
        "fragments": [
            "balanced_fragments",
            "canonical_name",
            "check_partition",
            "cut_large",
            "embedding_names",
            "index_of",
            "join_rows",
            "layer_fragments",
            "shape_of",
            "shape_up_to",
            "split_name",
            "strided_fragments",
            "tensor_fragments",
        ],
        "grace": [
            "GraceEstimator",
            "Lateness",
            "MovingAverage",
            "StepTime",
            "in_flight_bound",
            "lateness_window",
            "quantile",
        ],
        "heads": ["head_names"],
        "merge": [
            "Average",
            "Isotropic",
            "MergeRule",
            "MergedFragment",
            "Move",
            "RadialDirectional",
            "contribution_weight",
            "merge_buffers",
            "merge_fragment",
            "outer_gradient",
            "radial_directional_average",
            "token_weight",
            "weighted_average",
        ],
        "sums": [
            "Difference",
            "PIECE",
            "Source",
            "as_source",
            "computed",
            "each_piece",
            "large_empty",
            "pieces",
            "products",
        ],
        "inner": ["MuonWithAdamW", "muon"],
        "outer": [
            "DEFAULT_OUTER",
            "build_outer_optimizer",
            "check_outer",
            "measure_step",
            "step_in_pieces",
        ],
    },
)


def __getattr__(name: str) -> Any:
    if name in __all__:
        return _find(name)
    from dd_lightning.deprecated_algorithm import algorithm_name

    return algorithm_name(name)
