from .causal_lm import CausalLMModule as CausalLMModule
from .classifier import ClassifierModule as ClassifierModule
from .clip import CLIPModule as CLIPModule
from .vlm import VLMModule as VLMModule
