"""torchvision's VisionTransformer and ResNet classes at sizes for small pictures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn


def build_network(config: Any, size: int, classes: int) -> nn.Module:
    """The network of a `ViTConfig` or a `ResNetConfig`."""
    return config.build(size, classes)


def vit(
    size: int, classes: int, patch: int, width: int, depth: int, heads: int, expansion: int
) -> nn.Module:
    from torchvision.models import VisionTransformer

    return VisionTransformer(
        image_size=size,
        patch_size=patch,
        num_layers=depth,
        num_heads=heads,
        hidden_dim=width,
        mlp_dim=expansion * width,
        num_classes=classes,
    )


def resnet(classes: int, width: int, depth: int) -> nn.Module:
    from torch import nn
    from torchvision.models.resnet import BasicBlock, ResNet

    net = ResNet(BasicBlock, [1, 1, 1, 1], num_classes=classes)
    # ImageNet's stem would leave a picture of 8 pixels 2, and its four stages start at 64 features:
    # 4.9 million parameters.
    net.inplanes = width
    net.conv1 = nn.Conv2d(3, width, 3, padding=1, bias=False)
    net.bn1 = nn.BatchNorm2d(width)
    net.maxpool = nn.Identity()
    net.layer1 = net._make_layer(BasicBlock, width, depth)
    net.layer2 = net._make_layer(BasicBlock, 2 * width, depth, stride=2)
    net.layer3 = net._make_layer(BasicBlock, 4 * width, depth, stride=2)
    net.layer4 = nn.Identity()
    net.fc = nn.Linear(4 * width, classes)
    for module in net.modules():
        if isinstance(module, nn.Conv2d):  # as the class does with its own
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
    return net
